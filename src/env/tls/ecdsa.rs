//! The parts of ECDSA that OpenSSL has and ring lacks.

use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use p256::pkcs8::DecodePrivateKey as _;
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, alg_id};
use sha2::{Digest as _, Sha512};

/// Verifiers of certificates that are signed with SHA-512.
pub(super) const WITH_SHA512: [&dyn SignatureVerificationAlgorithm; 2] = [&EcdsaSha512::P256, &EcdsaSha512::P384];

#[derive(Debug)]
enum EcdsaSha512 {
    P256,
    P384,
}

impl EcdsaSha512 {
    fn verify_hash(&self, public_key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p256::ecdsa::Error> {
        match self {
            EcdsaSha512::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(public_key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            EcdsaSha512::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(public_key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for EcdsaSha512 {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.verify_hash(public_key, &Sha512::digest(message), signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self {
            EcdsaSha512::P256 => alg_id::ECDSA_P256,
            EcdsaSha512::P384 => alg_id::ECDSA_P384,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_SHA512
    }
}

/// Encodes a P-256 or P-384 key again with its public part, which is optional and which Java leaves out.
pub(super) fn with_public_part(key: &PrivateKeyDer<'_>) -> Option<PrivateKeyDer<'static>> {
    let der = key.secret_der();
    let encoded = match p256::SecretKey::from_pkcs8_der(der).or_else(|_| p256::SecretKey::from_sec1_der(der)) {
        Ok(secret) => secret.to_sec1_der(),
        Err(_) => {
            p384::SecretKey::from_pkcs8_der(der).or_else(|_| p384::SecretKey::from_sec1_der(der)).ok()?.to_sec1_der()
        }
    };
    Some(PrivateKeyDer::Sec1(Vec::from(encoded.ok()?.as_slice()).into()))
}

#[cfg(test)]
mod tests {
    use p256::ecdsa::signature::hazmat::PrehashSigner as _;
    use rustls::pki_types::SignatureVerificationAlgorithm as _;
    use sha2::{Digest as _, Sha512};

    use super::EcdsaSha512;

    fn check(algorithm: &EcdsaSha512, key: &[u8], other_key: &[u8], signature: &[u8]) {
        assert!(algorithm.verify_signature(key, b"signed", signature).is_ok());
        assert!(algorithm.verify_signature(key, b"changed", signature).is_err());
        assert!(algorithm.verify_signature(other_key, b"signed", signature).is_err());
        assert!(algorithm.verify_signature(key, b"signed", b"\x30\x06\x02\x01\0\x02\x01\0").is_err());
    }

    #[test]
    fn p256_signature_fits_only_its_key_and_message() {
        let secrets = [1, 2].map(|byte| p256::ecdsa::SigningKey::from_slice(&[byte; 32]).expect("a valid scalar"));
        let signature: p256::ecdsa::Signature = secrets[0].sign_prehash(&Sha512::digest(b"signed")).expect("a hash");
        let [key, other_key] = secrets.map(|secret| secret.verifying_key().to_sec1_point(false));
        check(&EcdsaSha512::P256, key.as_bytes(), other_key.as_bytes(), signature.to_der().as_bytes());
    }

    #[test]
    fn p384_signature_fits_only_its_key_and_message() {
        let secrets = [1, 2].map(|byte| p384::ecdsa::SigningKey::from_slice(&[byte; 48]).expect("a valid scalar"));
        let signature: p384::ecdsa::Signature = secrets[0].sign_prehash(&Sha512::digest(b"signed")).expect("a hash");
        let [key, other_key] = secrets.map(|secret| secret.verifying_key().to_sec1_point(false));
        check(&EcdsaSha512::P384, key.as_bytes(), other_key.as_bytes(), signature.to_der().as_bytes());
    }
}

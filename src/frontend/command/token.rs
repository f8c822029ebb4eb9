//! Version tokens: the signed causal context that a client has read, so that a later write supersedes exactly those
//! versions.
//!
//! ```text
//! token = base64url( context | 16 bytes of HMAC-SHA-256(secret, "annulus token" | database | length of key | key | context) )
//! ```
//!
//! An empty context has the empty string as its token, which covers nothing and needs no signature.
//!
//! Invariant: a token is valid only for the database, key and cluster that it was made for. The context of another key
//! would cover dots of this key that no client has seen, and delete their values. The times in a token need no check,
//! because the node that signed it had seen them.

use annulus_base::codec::Reader;
use annulus_base::types::Database;
use annulus_kv::ledger::Secret;
use annulus_model::causality::Context;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac};
use sha2::Sha256;

use crate::command::error::{CommandError, Result};

/// Bytes of a signature.
const SIGNATURE_BYTES: usize = 16;
/// Domain separator from other signatures made with the same secret.
const DOMAIN: &[u8] = b"annulus token";

const BAD_TOKEN: CommandError =
    CommandError::text("BADTOKEN the token is not valid for this key; read the key again with VGET");

/// Signs and verifies version tokens.
pub struct TokenSigner {
    mac: Hmac<Sha256>,
}

/// The key for which a token is valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenScope<'a> {
    pub(super) database: Database,
    pub(super) key: &'a [u8],
}

impl TokenSigner {
    /// Creates the signer of the cluster that has this secret.
    ///
    /// # Panics
    /// Never: HMAC accepts a key of any length.
    #[must_use]
    pub fn new(secret: &Secret) -> Self {
        TokenSigner { mac: Hmac::new_from_slice(&secret.0).expect("HMAC accepts keys of any length") }
    }

    /// Returns the token for `context`, which is encoded by [`Context::encode`]. An empty context yields an empty
    /// token.
    pub(super) fn sign(&self, scope: TokenScope<'_>, context: &[u8]) -> String {
        if is_empty_context(context) {
            return String::new();
        }
        let signature = self.signature(scope, context).finalize().into_bytes();
        let signature = signature.get(..SIGNATURE_BYTES).unwrap_or_default();
        URL_SAFE_NO_PAD.encode([context, signature].concat())
    }

    /// Verifies `token` and returns its encoded context.
    pub(super) fn verify(&self, scope: TokenScope<'_>, token: &[u8]) -> Result<Vec<u8>> {
        let mut empty = Vec::new();
        Context::new().encode(&mut empty);
        if token.is_empty() {
            return Ok(empty);
        }
        let mut bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| BAD_TOKEN)?;
        let end = bytes.len().checked_sub(SIGNATURE_BYTES).ok_or(BAD_TOKEN)?;
        let signature = bytes.split_off(end);
        self.signature(scope, &bytes).verify_truncated_left(&signature).map_err(|_| BAD_TOKEN)?;
        let mut reader = Reader::new(&bytes);
        Context::decode(&mut reader).map_err(|_| BAD_TOKEN)?;
        reader.end().map_err(|_| BAD_TOKEN)?;
        Ok(bytes)
    }

    fn signature(&self, scope: TokenScope<'_>, context: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.mac.clone();
        mac.update(DOMAIN);
        mac.update(&[scope.database.0]);
        mac.update(&(scope.key.len() as u64).to_le_bytes());
        mac.update(scope.key);
        mac.update(context);
        mac
    }
}

/// Whether an encoded context covers nothing.
fn is_empty_context(context: &[u8]) -> bool {
    Context::decode(&mut Reader::new(context)).is_ok_and(|context| context.is_empty())
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;
    use annulus_kv::ledger::Secret;
    use annulus_model::causality::{Actor, Context, Dot, Time};

    use super::{TokenScope, TokenSigner};

    fn context() -> Vec<u8> {
        let mut context = Context::new();
        context.insert(Dot::new(Actor::from_bits(7), Time::from_ms(1_800_000_000_000))).expect("few actors");
        let mut bytes = Vec::new();
        context.encode(&mut bytes);
        bytes
    }

    fn scope(database: u8, key: &[u8]) -> TokenScope<'_> {
        TokenScope { database: Database(database), key }
    }

    #[test]
    fn token_is_valid_only_for_its_key() {
        let (tokens, others) = (TokenSigner::new(&Secret([1; 32])), TokenSigner::new(&Secret([2; 32])));
        let token = tokens.sign(scope(0, b"k1"), &context());
        assert_eq!(tokens.verify(scope(0, b"k1"), token.as_bytes()), Ok(context()));
        for refused in [
            tokens.verify(scope(0, b"k2"), token.as_bytes()),
            tokens.verify(scope(1, b"k1"), token.as_bytes()),
            others.verify(scope(0, b"k1"), token.as_bytes()),
            tokens.verify(scope(0, b"k1"), &token.as_bytes()[1..]),
            tokens.verify(scope(0, b"k1"), b"AAAA"),
            tokens.verify(scope(0, b"k1"), b"not base64!"),
        ] {
            assert!(refused.expect_err("no token").as_bytes().starts_with(b"BADTOKEN"));
        }
        for index in 0..token.len() {
            let mut forged = token.clone().into_bytes();
            forged[index] = if forged[index] == b'A' { b'B' } else { b'A' };
            assert!(tokens.verify(scope(0, b"k1"), &forged).is_err(), "byte {index}");
        }
    }

    #[test]
    fn empty_context_has_empty_token() {
        let tokens = TokenSigner::new(&Secret([1; 32]));
        let mut empty = Vec::new();
        Context::new().encode(&mut empty);
        assert_eq!(tokens.sign(scope(0, b"k"), &empty), "");
        assert_eq!(tokens.verify(scope(3, b"any"), b""), Ok(empty));
    }
}

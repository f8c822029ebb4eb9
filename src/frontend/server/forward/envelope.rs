//! The pseudo-commands that nodes forward. No real command has a space in its name, so a client cannot send one.
//!
//! ```text
//! arguments                                       reply
//! "with trace" | command, perhaps with a user     the trace, prefixed | the command's reply
//! "as user" | name | rules | command              denials (each: reason u8 | object, prefixed), prefixed | the command's reply
//! header | body | key, if any                     see `txn/encode.rs`
//! "reply page" or "reply close" | id u64          see `long.rs`
//! ```

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::Args;
use annulus_kv::replica::Failure;

use crate::command::{CommandFlags, OwnedArgs, resolve};
use crate::server::txn::TxnHeader;
use crate::session::{Denial, DenialReason, User};

const TRACED: &[u8] = b"with trace";
const AS_USER: &[u8] = b"as user";
const NEXT_PAGE: &[u8] = b"reply page";
const CLOSE_REPLY: &[u8] = b"reply close";
const USER_ARGUMENTS: usize = 3;

/// A pseudo-command.
#[derive(Clone, Copy)]
pub(in crate::server) enum Envelope<'a> {
    /// Runs a command, and returns what its scripts have called, for the sender's MONITOR clients.
    Traced(Args<'a>),
    /// Runs a command under these rules, because the receiver's copy of the user may be older or missing. Returns the
    /// denials for the sender's ACL LOG.
    AsUser { name: &'a [u8], rules: &'a [u8], command: Args<'a> },
    /// Runs a transaction.
    Txn { header: TxnHeader<'a>, body: &'a [u8], key: Option<&'a [u8]> },
    /// Fetches the next page of a streamed reply.
    NextPage(u64),
    /// Gives a streamed reply up.
    CloseReply(u64),
}

impl<'a> Envelope<'a> {
    /// Returns `None` for any other command.
    #[inline]
    pub(in crate::server) fn decode(args: Args<'a>) -> Option<Envelope<'a>> {
        let id = || args.get(1).try_into().ok().map(u64::from_le_bytes);
        match args.get(0) {
            _ if args.count() < 2 => None,
            TRACED => Some(Envelope::Traced(args.from(1))),
            AS_USER if args.count() > USER_ARGUMENTS => {
                Some(Envelope::AsUser { name: args.get(1), rules: args.get(2), command: args.from(USER_ARGUMENTS) })
            }
            NEXT_PAGE => id().map(Envelope::NextPage),
            CLOSE_REPLY => id().map(Envelope::CloseReply),
            name => {
                Some(Envelope::Txn { header: TxnHeader::from_name(name)?, body: args.get(1), key: args.iter().nth(2) })
            }
        }
    }

    pub(in crate::server) fn encode(self) -> OwnedArgs {
        match self {
            Envelope::Traced(command) => [TRACED].into_iter().chain(command.iter()).collect(),
            Envelope::AsUser { name, rules, command } => {
                [AS_USER, name, rules].into_iter().chain(command.iter()).collect()
            }
            Envelope::Txn { header, body, key } => [&header.name()[..], body].into_iter().chain(key).collect(),
            Envelope::NextPage(id) => [NEXT_PAGE, &id.to_le_bytes()].into_iter().collect(),
            Envelope::CloseReply(id) => [CLOSE_REPLY, &id.to_le_bytes()].into_iter().collect(),
        }
    }
}

/// Whether the receiver may run commands that the sender has not checked.
pub(super) fn may_run_scripts(args: Args<'_>) -> bool {
    matches!(Envelope::decode(args), Some(Envelope::Txn { .. }))
        || resolve(args).is_ok_and(|resolved| resolved.command.flags.has(CommandFlags::RUNS_SCRIPT))
}

/// Returns the number of arguments that precede the command in a message.
pub(super) fn header_length(args: Args<'_>) -> usize {
    let first = usize::from(args.count() > 1 && args.get(0) == TRACED);
    first + if args.count() > first + USER_ARGUMENTS && args.get(first) == AS_USER { USER_ARGUMENTS } else { 0 }
}

/// Returns the user of [`Envelope::AsUser`]. Rules that this release cannot read allow nothing.
pub(super) fn attached_user(args: Args<'_>) -> Option<User> {
    let Envelope::AsUser { name, rules, .. } = Envelope::decode(args)? else { return None };
    Some(User::with_permissions(name, rules).unwrap_or_else(|| User::new(name)))
}

/// Puts `bytes` in front of a reply.
pub(super) fn attach(reply: &mut Vec<u8>, bytes: &[u8]) {
    let mut prefixed = Vec::new();
    put_bytes(&mut prefixed, bytes);
    reply.splice(..0, prefixed);
}

/// Removes and returns what [`attach`] has added.
pub(super) fn detach(reply: &mut Vec<u8>) -> Result<Vec<u8>, Failure> {
    let mut reader = Reader::new(reply);
    let bytes = reader.prefixed().map_err(|_| invalid_response())?.to_vec();
    let length = reader.offset();
    reply.drain(..length);
    Ok(bytes)
}

/// Puts `denials` in front of a reply.
pub(super) fn attach_denials(reply: &mut Vec<u8>, denials: &[Denial]) {
    let mut encoded = Vec::new();
    for Denial { reason, object } in denials {
        encoded.push(*reason as u8);
        put_bytes(&mut encoded, object);
    }
    attach(reply, &encoded);
}

/// Moves the denials from the front of `reply` to `denials`.
pub(super) fn detach_denials(reply: &mut Vec<u8>, denials: &mut Vec<Denial>) -> Result<(), Failure> {
    let encoded = detach(reply)?;
    let mut reader = Reader::new(&encoded);
    while let Ok(number) = reader.u8() {
        let reason = *DenialReason::ALL.get(usize::from(number)).ok_or_else(invalid_response)?;
        denials.push(Denial::new(reason, reader.prefixed().map_err(|_| invalid_response())?));
    }
    Ok(())
}

fn invalid_response() -> Failure {
    Failure::TimedOut("another node sent an invalid response; the command may still take effect".into())
}

#[cfg(test)]
mod tests {
    use super::{Envelope, attach_denials, attached_user, detach_denials, header_length};
    use crate::command::OwnedArgs;
    use crate::session::{Denial, DenialReason, User};

    #[test]
    fn permissions_travel_without_passwords() {
        let user = User::with_permissions(b"app", b"on >secret ~a* +get (+set ~b)").expect("valid rules");
        let command: OwnedArgs = [&b"EVAL"[..], b"", b"0"].into_iter().collect();
        let message =
            Envelope::AsUser { name: &user.name, rules: &user.permissions(), command: command.args() }.encode();
        assert_eq!(message.args().get(header_length(message.args())), b"EVAL");
        let received = attached_user(message.args()).expect("a user");
        assert_eq!((received.permissions(), received.passwords.len()), (user.permissions(), 0));
    }

    #[test]
    fn unreadable_permissions_allow_nothing() {
        let message: OwnedArgs = [&b"as user"[..], b"app", b"~* +@all later", b"EVAL"].into_iter().collect();
        assert_eq!(attached_user(message.args()).expect("a user").permissions(), b"resetchannels -@all");
    }

    #[test]
    fn denials_return_with_the_reply() {
        let sent = DenialReason::ALL.map(|reason| Denial::new(reason, b"k"));
        let mut bytes = b"+OK\r\n".to_vec();
        let mut received = Vec::new();
        attach_denials(&mut bytes, &sent);
        detach_denials(&mut bytes, &mut received).expect("a valid reply");
        assert_eq!((bytes, received), (b"+OK\r\n".to_vec(), sent.to_vec()));
    }
}

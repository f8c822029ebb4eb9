//! Forwards the scripts and transactions of restricted users together with their permissions.
//!
//! The receiver judges a script's commands by the rules in the message, not by its own copy of the user, which may be
//! older or missing. It returns the denials for the sender's ACL LOG. No real command has a space in its name, so a
//! client cannot send such a message.
//!
//! ```text
//! arguments   "as user" | name | permissions, as rules | the arguments of the command
//! reply       denials, prefixed | the reply for the client
//! denials     for each: reason u8 | object, prefixed
//! ```

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::Args;
use annulus_kv::coordinator::ForwardedReply;
use annulus_kv::replica::Failure;

use crate::command::{CommandFlags, OwnedArgs, resolve};
use crate::server::forward::trace::wants_trace;
use crate::server::txn::encoded_exec;
use crate::session::{Denial, DenialReason, User};

const NAME: &[u8] = b"as user";
const HEADER_ARGUMENTS: usize = 3;

/// Whether the receiver may run commands that the sender has not checked.
pub(super) fn may_run_scripts(args: Args<'_>) -> bool {
    encoded_exec(args).is_some()
        || resolve(args).is_ok_and(|resolved| resolved.command.flags.has(CommandFlags::RUNS_SCRIPT))
}

/// Returns the message that runs the command `args` as `user`.
pub(super) fn attach_user(user: &User, args: Args<'_>) -> OwnedArgs {
    [NAME, &user.name, &user.permissions()].into_iter().chain(args.iter()).collect()
}

/// Returns the number of arguments that precede the command in a message.
pub(super) fn header_length(args: Args<'_>) -> usize {
    let first = usize::from(wants_trace(args));
    first + if args.count() > first + HEADER_ARGUMENTS && args.get(first) == NAME { HEADER_ARGUMENTS } else { 0 }
}

/// Returns the user of a message that has one. Rules that this release cannot read allow nothing.
pub(super) fn attached_user(args: Args<'_>) -> User {
    User::with_permissions(args.get(1), args.get(2)).unwrap_or_else(|| User::new(args.get(1)))
}

/// Puts `denials` in front of a reply.
pub(super) fn attach_denials(reply: &mut Vec<u8>, denials: &[Denial]) {
    let (mut encoded, mut prefixed) = (Vec::new(), Vec::new());
    for Denial { reason, object } in denials {
        encoded.push(*reason as u8);
        put_bytes(&mut encoded, object);
    }
    put_bytes(&mut prefixed, &encoded);
    reply.splice(..0, prefixed);
}

/// Moves the denials from the front of `reply` to `denials`.
pub(super) fn detach_denials(mut reply: ForwardedReply, denials: &mut Vec<Denial>) -> Result<ForwardedReply, Failure> {
    let mut outer = Reader::new(&reply.bytes);
    let mut decode = || {
        let mut reader = Reader::new(outer.prefixed().ok()?);
        while !reader.is_empty() {
            let reason = *DenialReason::ALL.get(usize::from(reader.u8().ok()?))?;
            denials.push(Denial::new(reason, reader.prefixed().ok()?));
        }
        Some(())
    };
    decode().ok_or_else(invalid_response)?;
    let length = outer.offset();
    reply.bytes.drain(..length);
    Ok(reply)
}

pub(super) fn invalid_response() -> Failure {
    Failure::TimedOut("another node sent an invalid response; the command may still take effect".into())
}

#[cfg(test)]
mod tests {
    use annulus_kv::coordinator::ForwardedReply;
    use annulus_kv::wire::CommandVerdict;

    use super::{attach_denials, attach_user, attached_user, detach_denials, header_length};
    use crate::command::OwnedArgs;
    use crate::session::{Denial, DenialReason, User};

    #[test]
    fn permissions_travel_without_passwords() {
        let user = User::with_permissions(b"app", b"on >secret ~a* +get (+set ~b)").expect("valid rules");
        let message = attach_user(&user, [&b"EVAL"[..], b"", b"0"].into_iter().collect::<OwnedArgs>().args());
        assert_eq!(message.args().get(header_length(message.args())), b"EVAL");
        let received = attached_user(message.args());
        assert_eq!((received.permissions(), received.passwords.len()), (user.permissions(), 0));
    }

    #[test]
    fn unreadable_permissions_allow_nothing() {
        let message: OwnedArgs = [&b"as user"[..], b"app", b"~* +@all later", b"EVAL"].into_iter().collect();
        assert_eq!(attached_user(message.args()).permissions(), b"resetchannels -@all");
    }

    #[test]
    fn denials_return_with_the_reply() {
        let sent = DenialReason::ALL.map(|reason| Denial::new(reason, b"k"));
        let (mut bytes, mut received) = (b"+OK\r\n".to_vec(), Vec::new());
        attach_denials(&mut bytes, &sent);
        let reply = detach_denials(
            ForwardedReply { verdict: CommandVerdict::Done, bytes, node: annulus_base::types::NodeNumber(1) },
            &mut received,
        );
        assert_eq!((reply.expect("a valid reply").bytes, received), (b"+OK\r\n".to_vec(), sent.to_vec()));
    }
}

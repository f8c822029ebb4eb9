//! The options of HELLO. As in Redis 7.4, all are checked before any takes effect, and of a repeated one the last counts.

use annulus_base::types::Args;

use crate::command::arguments::is_word;
use crate::command::connection::parse_client_name;
use crate::command::error::{CommandError, Result};

#[derive(Default)]
pub(super) struct HelloOptions<'a> {
    /// The user and the password.
    pub(super) credentials: Option<(&'a [u8], &'a [u8])>,
    pub(super) name: Option<&'a [u8]>,
    /// The key and the prefix of each FENCE. All of them apply.
    pub(super) fences: Vec<(&'a [u8], &'a [u8])>,
    /// Whether the reply has the ids of the cluster and the node, by which the tools recognise them whatever their user may run.
    pub(super) with_ids: bool,
}

impl<'a> HelloOptions<'a> {
    /// A transaction can have only the options of Redis.
    pub(super) fn parse(args: Args<'a>, in_exec: bool) -> Result<HelloOptions<'a>> {
        let mut options = HelloOptions::default();
        let mut index = 2;
        while index < args.count() {
            let (option, left) = (args.get(index), args.count() - index - 1);
            if is_word(option, "AUTH") && left >= 2 {
                options.credentials = Some((args.get(index + 1), args.get(index + 2)));
                index += 3;
            } else if is_word(option, "SETNAME") && left >= 1 {
                parse_client_name(args.get(index + 1))?;
                options.name = Some(args.get(index + 1));
                index += 2;
            } else if is_word(option, "FENCE") && left >= 2 && !in_exec {
                options.fences.push((args.get(index + 1), args.get(index + 2)));
                index += 3;
            } else if is_word(option, "WITHIDS") && !in_exec {
                options.with_ids = true;
                index += 1;
            } else {
                return Err(CommandError::quoting("ERR Syntax error in HELLO option '", option, "'"));
            }
        }
        Ok(options)
    }
}

//! RING CONFIG: settings that hold on all nodes. CONFIG changes only the node that receives it.

use annulus_base::types::{Args, glob_match, plain};

use crate::command::admin::{Admin, ClusterSettingChange};
use crate::command::arguments::is_word;
use crate::command::cluster::ring::text_field;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::server::config::{resolve_setting, setting_name};

/// The most settings that one command may name: several times as many as exist.
const MAX_NAMES: usize = 256;

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set,
    Reset,
    Drift,
}

impl Action {
    fn parse(args: Args<'_>) -> Result<Action> {
        let (word, count) = (args.get(2), args.count() - 3);
        let (action, is_valid) = match word {
            _ if is_word(word, "GET") => (Action::Get, count > 0),
            _ if is_word(word, "SET") => (Action::Set, (2..=2 * MAX_NAMES).contains(&count) && count.is_multiple_of(2)),
            _ if is_word(word, "RESET") => (Action::Reset, (1..=MAX_NAMES).contains(&count)),
            _ if is_word(word, "DRIFT") => (Action::Drift, count == 0),
            _ => return Err(CommandError::text("ERR RING CONFIG requires one of GET, SET, RESET or DRIFT")),
        };
        is_valid.then_some(action).ok_or(CommandError::text("ERR wrong number of arguments for 'ring|config' command"))
    }
}

/// `RING CONFIG (GET pattern ... | SET (name value) ... | RESET name ... | DRIFT)`
pub(super) fn plan_config(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let admin = &*planning.services.admin;
    let changes = match Action::parse(args)? {
        Action::Get | Action::Drift => return Ok(()),
        Action::Set => parse_pairs(admin, args.from(3))?,
        Action::Reset => args.iter().skip(3).map(|name| (setting_name(name), None)).collect(),
    };
    for (index, (name, _)) in changes.iter().enumerate() {
        if changes[..index].iter().any(|(earlier, _)| earlier == name) {
            return Err(refused(name, "duplicate parameter"));
        }
    }
    planning.batch.wait_for(admin.change_cluster_settings(changes));
    Ok(())
}

fn parse_pairs(admin: &dyn Admin, pairs: Args<'_>) -> Result<Vec<ClusterSettingChange>> {
    let parse = |index: usize| {
        let (name, value) = (pairs.get(index), pairs.get(index + 1));
        let resolved = resolve_setting(admin, (name, value));
        let (setting, value) = resolved.map_err(|what| refused(&String::from_utf8_lossy(name), &what))?;
        Ok((setting.to_owned(), Some(value)))
    };
    (0..pairs.count()).step_by(2).map(parse).collect()
}

fn refused(name: &str, what: &str) -> CommandError {
    CommandError::line(format!("ERR RING CONFIG failed (possibly related to argument '{}') - {what}", plain(name)))
}

pub(super) fn finish_config(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (admin, reply) = (&*finishing.services.admin, &mut finishing.reply);
    match Action::parse(finishing.args) {
        Ok(Action::Get) => {
            let patterns: Vec<String> = finishing.args.iter().skip(3).map(setting_name).collect();
            let mut settings = admin.cluster_settings();
            settings.retain(|(name, _)| patterns.iter().any(|pattern| glob_match(pattern.as_bytes(), name.as_bytes())));
            reply.map(settings.len());
            settings.iter().for_each(|(name, value)| text_field(reply, name, value));
        }
        Ok(Action::Drift) => {
            let drift = admin.setting_drift();
            reply.array(drift.len());
            for (node, drift) in drift {
                reply.map(4);
                text_field(reply, "node", &node);
                text_field(reply, "setting", &drift.name);
                text_field(reply, "value", &drift.value);
                text_field(reply, "reason", &drift.reason);
            }
        }
        Ok(Action::Set | Action::Reset) => return finishing.ok(),
        Err(error) => return finishing.fail(&error),
    }
    FinishResult::Done
}

//! CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO: the commands of client-side caching.
//!
//! Source: the replies of Redis 7.0.15.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Args;
use annulus_kv::replica::FeedTopics;
use annulus_kv::wire::ErrorKind;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::session::{Client, ClientId, Session, SessionTracking, TrackingMode, TrackingOptions};

/// Maximum number of prefixes of one connection, and their total size.
const MAX_PREFIXES: usize = 1024;
const MAX_PREFIX_BYTES: usize = 1 << 20;

/// The arguments of `CLIENT TRACKING`, before they are checked against each other.
#[derive(Default)]
struct Request<'a> {
    target: Option<Arc<Client>>,
    prefixes: Vec<&'a [u8]>,
    is_broadcast: bool,
    opts_in: bool,
    opts_out: bool,
    skips_own_writes: bool,
}

impl<'a> Request<'a> {
    fn parse(services: &Services, args: Args<'a>) -> Result<Request<'a>> {
        let (mut request, mut words) = (Request::default(), args.iter().skip(3));
        while let Some(word) = words.next() {
            if is_word(word, "REDIRECT") {
                let id = words.next().ok_or(CommandError::SYNTAX)?;
                if request.target.is_some() {
                    return Err(CommandError::text("ERR A client can only redirect to a single other client"));
                }
                let target = services.registry.find(ClientId(integer(id)? as u64));
                request.target =
                    Some(target.ok_or(CommandError::text("ERR The client ID you want redirect to does not exist"))?);
            } else if is_word(word, "PREFIX") {
                request.prefixes.push(words.next().ok_or(CommandError::SYNTAX)?);
            } else {
                let Request { is_broadcast, opts_in, opts_out, skips_own_writes, .. } = &mut request;
                let flags =
                    [("BCAST", is_broadcast), ("OPTIN", opts_in), ("OPTOUT", opts_out), ("NOLOOP", skips_own_writes)];
                *flags.into_iter().find(|(name, _)| is_word(word, name)).ok_or(CommandError::SYNTAX)?.1 = true;
            }
        }
        Ok(request)
    }

    /// Returns the options of a connection that has the `current` ones, if any, and makes this request.
    fn options(&self, current: Option<TrackingOptions>) -> Result<TrackingOptions> {
        let was = |mode| current.as_ref().is_some_and(|current| current.mode == mode);
        let refusal = if !self.is_broadcast && !self.prefixes.is_empty() {
            "ERR PREFIX option requires BCAST mode to be enabled"
        } else if current.is_some() && was(TrackingMode::Broadcast) != self.is_broadcast {
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it \
             with a different mode."
        } else if self.is_broadcast && (self.opts_in || self.opts_out) {
            "ERR OPTIN and OPTOUT are not compatible with BCAST"
        } else if self.opts_in && self.opts_out {
            "ERR You can't specify both OPTIN mode and OPTOUT mode"
        } else if self.opts_in && was(TrackingMode::OptOut) || self.opts_out && was(TrackingMode::OptIn) {
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it \
             with a different mode."
        } else {
            ""
        };
        if !refusal.is_empty() {
            return Err(CommandError::text(refusal));
        }
        let mut prefixes = current.unwrap_or_default().prefixes;
        self.check_prefixes(&prefixes.iter().map(|prefix| &**prefix).collect::<Vec<_>>())?;
        prefixes.extend(self.prefixes.iter().copied().map(Box::from));
        if self.is_broadcast && self.prefixes.is_empty() {
            prefixes.insert(Box::default());
        }
        let mode = match (self.is_broadcast, self.opts_in, self.opts_out) {
            (true, ..) => TrackingMode::Broadcast,
            (_, true, _) => TrackingMode::OptIn,
            (.., true) => TrackingMode::OptOut,
            _ => TrackingMode::Reads,
        };
        let redirect = self.target.as_ref().map(|target| target.id);
        Ok(TrackingOptions { mode, redirect, skips_own_writes: self.skips_own_writes, prefixes })
    }

    fn check_prefixes(&self, existing: &[&[u8]]) -> Result<()> {
        let bytes: usize = existing.iter().chain(&self.prefixes).map(|prefix| prefix.len()).sum();
        if existing.len() + self.prefixes.len() > MAX_PREFIXES || bytes > MAX_PREFIX_BYTES {
            let line = "ERR a connection can track at most 1024 prefixes, of 1 MB in total";
            return Err(CommandError::new(ErrorKind::Limit, line));
        }
        for (index, prefix) in self.prefixes.iter().enumerate() {
            for (others, kind) in [(existing, "an existing"), (&self.prefixes[index + 1..], "another provided")] {
                if let Some(other) = others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other))
                {
                    let (prefix, other) = (String::from_utf8_lossy(prefix), String::from_utf8_lossy(other));
                    return Err(CommandError::line(format!(
                        "ERR Prefix '{prefix}' overlaps with {kind} prefix '{other}'. Prefixes for a single client must \
                         not overlap."
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Returns the connection that is to receive the messages and the new options, or `None` to stop tracking.
fn parse(services: &Services, session: &Session, args: Args<'_>) -> Result<Option<(Arc<Client>, TrackingOptions)>> {
    let request = Request::parse(services, args)?;
    if is_word(args.get(2), "OFF") {
        return Ok(None);
    }
    if !is_word(args.get(2), "ON") {
        return Err(CommandError::SYNTAX);
    }
    let options = request.options(services.tracking.options(session.client.id))?;
    Ok(Some((request.target.unwrap_or_else(|| Arc::clone(&session.client)), options)))
}

pub(super) fn plan_tracking(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if parse(planning.services, planning.session, args)?.is_none() {
        return Ok(());
    }
    planning.subscribe_to_feeds(FeedTopics::KEYS);
    Ok(())
}

pub(super) fn finish_tracking(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (services, session) = (finishing.services, &mut *finishing.session);
    match parse(services, session, finishing.args) {
        Ok(Some((target, options))) => {
            let prefix_bytes = options.prefixes.iter().map(|prefix| prefix.len() as u32).sum::<u32>();
            let added = prefix_bytes.saturating_sub(session.tracking.map_or(0, |tracking| tracking.prefix_bytes));
            if let Err(error) = session.reserve_state(services.coordinator.client_memory(), added as usize) {
                return finishing.fail(&error.into());
            }
            // Earlier changes do not concern this connection.
            services.read_own_feed();
            services.tracking.enable(&session.client, target, &options);
            if session.in_exec {
                // The other commands of the transaction are not tracked.
                services.tracking.invalidate_all_of(session.client.id, services.push_limits());
            }
            let skips_own_writes = options.skips_own_writes;
            session.tracking =
                Some(SessionTracking { mode: options.mode, has_caching_call: false, skips_own_writes, prefix_bytes });
        }
        Ok(None) => services.stop_tracking(session),
        Err(error) => return finishing.fail(&error),
    }
    finishing.ok()
}

pub(super) fn plan_caching(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let tracking = planning.session.tracking.as_mut().ok_or(CommandError::text(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
    ))?;
    let (mode, refusal) = match args.get(2) {
        word if is_word(word, "YES") => {
            (TrackingMode::OptIn, "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
        }
        word if is_word(word, "NO") => {
            (TrackingMode::OptOut, "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
        }
        _ => return Err(CommandError::SYNTAX),
    };
    if tracking.mode != mode {
        return Err(CommandError::text(refusal));
    }
    tracking.has_caching_call = true;
    Ok(())
}

pub(super) fn finish_getredir(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer(finishing.session.client.redirect.load(Ordering::Relaxed));
    FinishResult::Done
}

pub(super) fn finish_trackinginfo(finishing: &mut FinishContext<'_>) -> FinishResult {
    let client = &finishing.session.client;
    let options = finishing.services.tracking.options(client.id);
    let is = |mode| options.as_ref().is_some_and(|options| options.mode == mode);
    let has_call = finishing.session.tracking.is_some_and(|tracking| tracking.has_caching_call);
    let flags = [
        ("on", options.is_some()),
        ("off", options.is_none()),
        ("bcast", is(TrackingMode::Broadcast)),
        ("optin", is(TrackingMode::OptIn)),
        ("caching-yes", is(TrackingMode::OptIn) && has_call),
        ("optout", is(TrackingMode::OptOut)),
        ("caching-no", is(TrackingMode::OptOut) && has_call),
        ("noloop", options.as_ref().is_some_and(|options| options.skips_own_writes)),
        ("broken_redirect", client.has_broken_redirect.load(Ordering::Relaxed)),
    ];
    let (flags, reply) = (flags.iter().filter(|(_, is_set)| *is_set), &mut finishing.reply);
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.clone().count());
    flags.for_each(|(name, _)| reply.bulk(name.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(client.redirect.load(Ordering::Relaxed));
    reply.bulk(b"prefixes");
    let prefixes = options.unwrap_or_default().prefixes;
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    FinishResult::Done
}

//! Cluster-wide PUBLISH and PUBSUB: each node answers a query for its own connections, and the answers are merged.
//!
//! ```text
//! query    the words of the command: publish c m; pubsub channels *; pubsub numsub a b; pubsub numpat     one item each
//! answer   a count; names; counts; the patterns                                                          one item each
//! ```
//!
//! Transactions ask `pubsub receivers`, with a kind and a name for each channel, or `pubsub subscriptions`. The answer has a kind, a
//! name and a count for each entry. A node of release 0.2.0 refuses both, so its subscribers are not counted.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::codec::{Items, put_item};
use annulus_kv::coordinator::Cluster;
use annulus_kv::wire::topic;
use annulus_resp::parse_i64;
use tokio::time::Instant;

use crate::command::context::Services;
use crate::command::pubsub::{pack_items, subscription_kind};
use crate::session::{ChannelSet, RemoteSubscribers, SubscriptionKind};

/// A lookup within this time is never slow: a round of locking may take as long.
const MIN_SLOW_LOOKUP: Duration = Duration::from_millis(10);

const KINDS: [SubscriptionKind; 3] = [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard];

/// Answers a query for this node's connections. Returns `None` if the query is malformed.
pub(crate) fn answer_pubsub_query(services: &Services, query: &[u8], now_ms: u64) -> Option<Vec<u8>> {
    let (mut words, mut answer) = (Items::new(query).flatten(), Vec::new());
    let command = words.next()?;
    let channels = &services.channels;
    if !command.eq_ignore_ascii_case(b"pubsub") {
        let (name, payload) = (words.next()?, words.next()?);
        put_count(&mut answer, services.publish((subscription_kind(command), name), payload, now_ms));
        return Some(answer);
    }
    let subcommand = words.next()?.to_ascii_lowercase();
    let topic = subscription_kind(&subcommand);
    match subcommand.as_slice() {
        b"channels" | b"shardchannels" => {
            channels.names(topic, words.next()?).iter().for_each(|name| put_item(&mut answer, name));
        }
        b"numsub" | b"shardnumsub" => {
            words.for_each(|name| put_count(&mut answer, channels.subscriber_count(topic, name)));
        }
        b"numpat" => {
            channels.names(SubscriptionKind::Pattern, b"*").iter().for_each(|name| put_item(&mut answer, name))
        }
        b"receivers" => {
            while let Some((kind, name)) = next_channel(&mut words) {
                put_channel(&mut answer, kind, name);
                put_count(&mut answer, channels.receiver_count(kind, name));
            }
        }
        b"subscriptions" => {
            for kind in KINDS {
                for name in channels.names(kind, b"*") {
                    put_channel(&mut answer, kind, &name);
                    put_count(&mut answer, channels.subscriber_count(kind, &name));
                }
            }
        }
        _ => return None,
    }
    Some(answer)
}

/// Adds the receivers of `channels` on the responsive members to `known`. Without channels, replaces it with all their subscriptions.
/// Returns whether one member took much longer than another.
pub(crate) async fn fetch_subscribers(
    cluster: &Cluster,
    known: &mut RemoteSubscribers,
    channels: Option<&ChannelSet>,
) -> bool {
    let subcommand: &[u8] = if channels.is_some() { b"receivers" } else { b"subscriptions" };
    let mut query = pack_items([&b"pubsub"[..], subcommand].into_iter());
    if let Some(channels) = channels {
        for (kind, name) in channels {
            put_channel(&mut query, *kind, name);
            known.add(*kind, name, 0);
        }
    } else {
        *known = RemoteSubscribers::for_all();
    }
    let (begun, mut quickest) = (Instant::now(), None);
    let mut calls = cluster.ask(&cluster.responsive_peers(), topic::BROADCAST, &query);
    while let Some((_, answer)) = calls.next().await {
        quickest.get_or_insert_with(|| begun.elapsed());
        let mut words = Items::new(&answer).flatten();
        while let Some((kind, name)) = next_channel(&mut words) {
            let count = words.next().and_then(parse_i64).and_then(|count| u32::try_from(count).ok());
            known.add(kind, name, count.unwrap_or(0) as usize);
        }
    }
    begun.elapsed() > MIN_SLOW_LOOKUP.max(2 * quickest.unwrap_or_default())
}

fn put_channel(out: &mut Vec<u8>, kind: SubscriptionKind, name: &[u8]) {
    put_item(out, &[kind as u8]);
    put_item(out, name);
}

fn next_channel<'a>(words: &mut impl Iterator<Item = &'a [u8]>) -> Option<(SubscriptionKind, &'a [u8])> {
    Some((*KINDS.get(usize::from(*words.next()?.first()?))?, words.next()?))
}

fn put_count(answer: &mut Vec<u8>, count: usize) {
    put_item(answer, count.to_string().as_bytes());
}

/// Returns the distinct names in `answers`.
pub(super) fn merge_names<'a>(answers: &[&'a [u8]]) -> BTreeSet<&'a [u8]> {
    answers.iter().flat_map(|answer| Items::new(answer).flatten()).collect()
}

/// Sums the counts in `answers` by position.
pub(super) fn sum_counts(answers: &[&[u8]], len: usize) -> Vec<i64> {
    let mut sums = vec![0; len];
    for answer in answers {
        let counts = Items::new(answer).flatten().map(|count| parse_i64(count).unwrap_or_default());
        sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count.clamp(0, i64::from(u32::MAX)));
    }
    sums
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::put_item;

    use super::{merge_names, sum_counts};

    #[test]
    fn answers_of_nodes_are_merged() {
        let answer = |words: &[&str]| {
            let mut answer = Vec::new();
            words.iter().for_each(|word| put_item(&mut answer, word.as_bytes()));
            answer
        };
        let (one, other) = (answer(&["a", "2"]), answer(&["a", "3", "b"]));
        assert!(merge_names(&[&one, &other]).into_iter().eq([&b"2"[..], b"3", b"a", b"b"]));
        assert_eq!(sum_counts(&[&one, &other, b"\xff"], 2), [0, 5], "what is no number counts nothing");
    }
}

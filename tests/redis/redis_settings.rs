//! Tests of Redis's names for settings: aliases, settings without effect, and refusals.

use crate::command_line::annulus;
use crate::server::{Server, bulks};

const OK: &str = "+OK\r\n";

#[test]
fn aliases_and_settings_without_effect_are_accepted() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let text =
        "lua-time-limit = 70\nhash-max-ziplist-entries = 1\nstream-node-max-bytes = \"2k\"\nloglevel = \"notice\"";
    std::fs::write(file.path(), text).expect("a writable file");
    let server = Server::with(&["--config", file.path().to_str().expect("UTF-8"), "--maxclients", "50"]);
    let mut client = server.connect();
    let get = |names: &str| bulks(&server.connect().line(&format!("CONFIG GET {names}"))).join(" ");
    assert_eq!(get("busy-reply-threshold max-clients"), "busy-reply-threshold 70 max-clients 50");
    assert_eq!(get("stream-node-*"), "stream-node-max-bytes 2000 stream-node-max-entries 100");
    client.check(&[
        ("HSET h a 1 b 2", ":2\r\n"),
        ("OBJECT ENCODING h", "$9\r\nhashtable\r\n"),
        ("CONFIG SET LUA-TIME-LIMIT 80 list-compress-depth 3 slave-lazy-flush YES", OK),
    ]);
    assert_eq!(get("lua-time-limit list-compress-depth"), "list-compress-depth 3 lua-time-limit 80");
    assert_eq!(get("*-lazy-flush"), "replica-lazy-flush yes slave-lazy-flush yes");
    client.check(&[("RING CONFIG SET lua-time-limit 90", OK)]);
    assert_eq!(get("busy-reply-threshold"), "busy-reply-threshold 90");
    for (line, text) in [
        ("CONFIG SET hz 20 list-compress-depth -1", "argument must be between 0 and 2147483647 inclusive"),
        ("CONFIG SET hz 20 activerehashing 1", "argument must be 'yes' or 'no'"),
        ("CONFIG SET hz 20 lua-time-limit 1 busy-reply-threshold 2", "duplicate parameter"),
        ("CONFIG SET hz 20 min-replicas-to-write 1", "write-consistency says how many replicas"),
        ("CONFIG SET hz 20 appendonly no", "the setting durability"),
        ("CONFIG SET hz 20 tcp-keepalive 60", "this setting is fixed at 300"),
        ("CONFIG SET hz 20 save 60", "annulus backup"),
        ("RING CONFIG SET hz 20", "it has no effect"),
    ] {
        let reply = client.line(line);
        assert!(reply.starts_with("-ERR") && reply.contains(text), "{line}: {reply}");
    }
    assert_eq!(get("hz"), "hz 10");
}

#[test]
fn misleading_setting_stops_the_start_with_the_reason() {
    for (flag, value, text) in [
        (
            "--appendfsync",
            "always",
            "flag --appendfsync: `appendfsync`: this Redis setting is not supported: every write",
        ),
        ("--rename-command", "FLUSHALL", "restrict commands with ACL SETUSER"),
        ("--hz", "often", "flag --hz: `hz`: argument couldn't be parsed into an integer"),
    ] {
        let (code, error) = annulus(&["serve", flag, value]);
        assert!(code == Some(2) && error.contains(text), "{error}");
    }
}

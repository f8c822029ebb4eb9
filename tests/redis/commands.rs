//! Tests of COMMAND introspection, and of Redis commands that have no effect in Annulus.

use crate::server::Server;

/// Returns the strings in a reply, at any depth.
fn words(reply: &str) -> String {
    let words = reply.split("\r\n").filter(|word| !word.is_empty() && !word.starts_with(['*', '$', ':']));
    words.map(|word| word.trim_start_matches('+')).collect::<Vec<_>>().join(" ")
}

#[test]
fn command_docs_match_redis() {
    let server = Server::start();
    let mut client = server.connect();
    // redis-cli builds its hints after `SET ` and the syntax of `help set` from these.
    let docs = words(&client.line("COMMAND DOCS set"));
    let first = "arguments name key type key key_spec_index name value type string name nx_xx_ifeq-value_ifne-value_ifdeq-digest_ifdne-digest type oneof";
    assert!(docs.contains(first), "{docs}");
    assert!(docs.contains("name seconds type integer token EX name milliseconds type integer token PX"), "{docs}");
    let help = client.line("CLIENT HELP");
    assert!(help.contains("\r\n+NO-EVICT ON | OFF\r\n") && help.contains("\r\n+GETNAME\r\n"), "{help}");
}

#[test]
fn getkeysandflags_reports_key_flags() {
    let server = Server::start();
    let mut client = server.connect();
    for (line, expected) in [
        ("SET k v", "k OW update"),
        ("SET k v GET", "k RW access update"),
        ("DEL a b", "a RM delete b RM delete"),
        ("COPY a b", "a RO access b OW update"),
        ("BITOP AND d a b", "d OW update a RO access b RO access"),
        ("BITFIELD k GET u8 0", "k RO access"),
    ] {
        let reply = client.line(&format!("COMMAND GETKEYSANDFLAGS {line}"));
        assert_eq!(words(&reply), expected, "{line}");
    }
}

#[test]
fn save_is_refused_and_no_op_commands_succeed() {
    let server = Server::start();
    let mut client = server.connect();
    for line in ["SAVE", "BGSAVE", "BGREWRITEAOF"] {
        let reply = client.line(line);
        assert!(reply.starts_with("-ERR there is no dump file: every acknowledged write"), "{reply}");
        assert!(reply.contains("annulus backup"), "{reply}");
    }
    client.check(&[("MEMORY PURGE", "+OK\r\n"), ("CLIENT UNBLOCK 7", ":0\r\n")]);
}

//! Tests of WATCH on absent keys, and of EXEC with arguments. The expected replies are those of Redis 7.0.15.

use crate::server::Server;

const ABORTED: &str = "*-1\r\n";
const DONE: &str = "*1\r\n+PONG\r\n";

#[test]
fn writes_to_an_absent_watched_key_abort_exec() {
    let server = Server::start();
    for (between, expected) in [
        (&["SET k 1", "DEL k"][..], ABORTED),
        (&["SET k 1", "FLUSHALL"], ABORTED),
        (&["SET k 1", "FLUSHDB"], ABORTED),
        (&["FLUSHALL"], DONE),
        (&["MULTI", "SET k 1", "FLUSHALL", "FLUSHALL", "EXEC"], ABORTED),
        (&["SET k 1 PXAT 1"], ABORTED),
        (&["SET k 1 EXAT 1 GET"], ABORTED),
        (&["SET k 1 NX EXAT 1"], ABORTED),
        (&["SET other 1", "RENAME other k", "RENAME k other"], ABORTED),
        (&["SET k 1 XX EXAT 1", "GETEX k EXAT 1", "EXPIREAT k 1", "DEL k", "GETDEL k", "PERSIST k"], DONE),
        (&["SET other 1", "SELECT 1", "SET k 1", "FLUSHDB", "SELECT 0"], DONE),
    ] {
        let (mut watcher, mut other) = (server.connect(), server.connect());
        other.check(&[("DEL k", ":0\r\n")]);
        watcher.check(&[("WATCH k", "+OK\r\n"), ("MULTI", "+OK\r\n"), ("PING", "+QUEUED\r\n")]);
        for line in between {
            assert!(!other.line(line).starts_with('-'), "{line}");
        }
        assert_eq!(watcher.line("EXEC"), expected, "{between:?}");
        assert_eq!(other.number("EXISTS k"), 0);
    }
}

#[test]
fn rejected_exec_discards_its_transaction() {
    let server = Server::start();
    let mut client = server.connect();
    let refused = "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command\r\n";
    client.check(&[("MULTI", "+OK\r\n"), ("SET k 1", "+QUEUED\r\n"), ("exec x", refused), ("GET k", "$-1\r\n")]);
    client.check(&[("EXEC x", refused), ("EXEC", "-ERR EXEC without MULTI\r\n")]);
    client.check(&[("CONFIG SET requirepass secret", "+OK\r\n")]);
    let refused = "-EXECABORT Transaction discarded because of: NOAUTH Authentication required.\r\n";
    server.connect().check(&[("EXEC", refused), ("GET k", "-NOAUTH Authentication required.\r\n")]);
}

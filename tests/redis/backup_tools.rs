//! Tests of `annulus backup`, `export` and `restore` beside other tools. `compat/backup` tests them on clusters.

use crate::command_line::annulus;
use crate::server::Server;

fn run_at(server: &Server, words: &[&str]) -> String {
    let (code, text) = annulus(&[words, &["--at", &format!("127.0.0.1:{}", server.port())]].concat());
    assert_eq!(code, Some(0), "{text}");
    text
}

#[test]
fn copies_taken_during_an_import_have_real_ttls() {
    const REAL: i64 = 4_102_444_800_000;
    const LATE: i64 = REAL + (6 << 43);
    let source = Server::start();
    let mut client = source.connect();
    client.line(&format!("SET string 1 PXAT {LATE}"));
    client.line(&format!("SET overdue 1 PXAT {}", LATE - REAL + 1000));
    for field in 0..40 {
        client.line(&format!("HSETEX large PXAT {LATE} FIELDS 1 {field} {}", "x".repeat(30_000)));
    }
    for key in ["small", "large"] {
        client.line(&format!("HSET {key} late 1 real 2 permanent 3"));
        client.line(&format!("HPEXPIREAT {key} {LATE} FIELDS 1 late"));
        client.line(&format!("HPEXPIREAT {key} {} FIELDS 1 real", REAL + 1));
    }
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let [backups, dump] = ["backups", "dump.rdb"].map(|name| temp_dir.path().join(name).display().to_string());
    let copies: [[&[&str]; 2]; 3] = [
        [&["backup", "--to", &backups], &["restore", "--from", &backups]],
        [&["export", &dump, "--field-ttls", "redis"], &["import", &dump]],
        [&["export", &dump, "--field-ttls", "valkey"], &["import", &dump]],
    ];
    let target = Server::start();
    let mut copy = target.connect();
    for is_importing in [false, true] {
        let expiry = if is_importing { REAL } else { LATE };
        for [save, load] in copies {
            assert_eq!(run_at(&source, save).contains("a live import is unfinished"), is_importing);
            run_at(&target, load);
            assert_eq!(copy.number("PEXPIRETIME string"), expiry, "{save:?}");
            assert_eq!(copy.number("EXISTS overdue annulus:unfinished-import"), i64::from(!is_importing));
            let fields = format!("*3\r\n:{expiry}\r\n:{}\r\n:-1\r\n", REAL + 1);
            copy.check(&[
                ("HPEXPIRETIME small FIELDS 3 late real permanent", &fields),
                ("HPEXPIRETIME large FIELDS 3 late real permanent", &fields),
                ("HLEN large", ":43\r\n"),
                ("FLUSHALL", "+OK\r\n"),
            ]);
        }
        client.line("SET annulus:unfinished-import {}");
    }
}

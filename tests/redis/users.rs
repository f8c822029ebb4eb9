//! Tests of ACL users, on one node and on three. `compat/users` compares the replies with Redis.

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server, bulks};

const OK: &str = "+OK\r\n";
const QUEUED: &str = "+QUEUED\r\n";
const NO_AUTH: &str = "-NOAUTH Authentication required.\r\n";
const WRONG_PASSWORD: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
const NO_KEY: &str = "-NOPERM this user has no permissions to access one of the keys used as arguments\r\n";
const NO_FLUSHALL: &str = "-NOPERM this user has no permissions to run the 'flushall' command\r\n";
const SCRIPT_KEY: &str = "-ERR The user executing the script can't access at least one of the keys";
const APP: &str = "ACL SETUSER app on >pw ~app:* &news +@all -@dangerous";
/// Writes its declared keys, and then the key in its argument.
const SCRIPT: &str = "for\t_,k\tin\tipairs(KEYS)do\tredis.call('incr',k)end;return(redis.call('incr',ARGV[1]))";

fn cluster(flags: &[&str]) -> Vec<Server> {
    let nodes = start_cluster(flags);
    wait_until("that all are connected", || nodes.iter().all(|node| node.http("/health").contains("\"ok\"")));
    nodes
}

#[track_caller]
fn log_in(node: &Server, credentials: &str) -> Connection {
    let mut client = node.connect();
    client.check(&[(&format!("AUTH {credentials}"), OK)]);
    client
}

fn accepts(node: &Server, credentials: &str) -> bool {
    node.connect().line(&format!("AUTH {credentials}")) == OK
}

fn stop(node: &mut Server, signal: Signal) {
    node.signal(signal);
    node.wait_until_it_ends();
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn users_hold_on_all_nodes_after_restarts_and_joins() {
    let mut nodes = cluster(&[]);
    stop(&mut nodes[2], Signal::KILL);
    nodes[0].connect().check(&[(APP, OK), ("ACL SETUSER gone on >pw", OK), ("ACL DELUSER gone none", ":1\r\n")]);
    log_in(&nodes[1], "app pw").check(&[("SET app:1 a", OK), ("SET other a", NO_KEY), ("FLUSHALL", NO_FLUSHALL)]);
    nodes[2].start_again(&[]);
    wait_until("that the absent node learns of the user", || accepts(&nodes[2], "app pw"));
    nodes.iter_mut().for_each(|node| stop(node, Signal::KILL));
    nodes.iter_mut().for_each(|node| node.start_again_without_waiting(&[]));
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut joiner = Server::begin(&["--join", &format!("127.0.0.1:{}", nodes[0].peer_port())]);
    joiner.wait_until_it_answers();
    for node in nodes.iter().chain([&joiner]) {
        let refused = "-NOPERM this user has no permissions to run the 'ring|remove' command\r\n";
        log_in(node, "app pw").check(&[("ACL WHOAMI", "$3\r\napp\r\n"), ("RING REMOVE x", refused)]);
        assert!(!accepts(node, "gone pw") && !accepts(node, "app wrong"));
    }
}

#[test]
fn concurrent_changes_through_different_nodes_all_apply() {
    let nodes = cluster(&[]);
    let mut admins: Vec<Connection> = nodes.iter().map(Server::connect).collect();
    for (index, admin) in admins.iter_mut().enumerate() {
        admin.send(&[b"ACL", b"SETUSER", b"app", b"on", format!(">pw{index}").as_bytes()]);
    }
    admins.iter_mut().for_each(|admin| assert_eq!(admin.reply(), OK.as_bytes()));
    for node in &nodes {
        assert!((0..3).all(|index| accepts(node, &format!("app pw{index}"))));
    }
}

#[test]
fn scripts_obey_their_user_on_every_node() {
    let nodes = cluster(&[]);
    nodes[0].connect().check(&[(APP, OK), ("ACL SETUSER app -eval", OK)]);
    let sha = nodes[0].connect().line(&format!("SCRIPT LOAD {SCRIPT}"))[5..45].to_owned();
    // The keys are the same through every node, so at least two of the three forward each script.
    for node in &nodes {
        let (mut app, mut admin) = (log_in(node, "app pw"), node.connect());
        for keys in ["0", "1 app:a", "2 app:a app:b"] {
            assert!(app.number(&format!("EVALSHA {sha} {keys} app:a")) > 0);
            assert_contains(&app.line(&format!("EVALSHA {sha} {keys} secret")), SCRIPT_KEY);
        }
        app.check(&[("MULTI", OK), ("INCR app:c", QUEUED), (&format!("EVALSHA {sha} 1 app:a secret"), QUEUED)]);
        assert_contains(&app.line("EXEC"), SCRIPT_KEY);
        let log = admin.line("ACL LOG");
        assert!(log.starts_with("*1\r\n*20\r\n$5\r\ncount\r\n:4\r\n"), "{log}");
        assert_contains(&log, "$3\r\nlua\r\n$6\r\nobject\r\n$6\r\nsecret\r\n$8\r\nusername\r\n$3\r\napp\r\n");
        assert_contains(&admin.line("INFO stats"), "acl_access_denied_key:4\r\n");
        assert_contains(&node.http("/metrics"), "annulus_acl_denials_total{reason=\"key\"} 4");
        // The interpreter that ran these does not keep their user.
        assert!(admin.number(&format!("EVALSHA {sha} 1 app:a other")) > 0);
    }
    nodes[0].connect().check(&[("EXISTS secret", ":0\r\n"), ("GET app:c", "$1\r\n3\r\n")]);
}

#[test]
fn scripts_on_their_own_thread_obey_their_user() {
    let single = Server::start();
    let nodes = cluster(&[]);
    let slow = "for\ti=1,3e6\tdo\tend;redis.call('dbsize');return(redis.call('set','secret',1))";
    for node in nodes.iter().chain([&single]) {
        node.connect().check(&[(APP, OK)]);
        assert_contains(&log_in(node, "app pw").line(&format!("EVAL {slow} 1 app:a")), SCRIPT_KEY);
        assert_contains(&node.connect().line("ACL LOG"), "count\r\n:1\r\n");
    }
}

#[test]
fn derived_commands_need_no_permission() {
    let nodes = cluster(&[]);
    nodes[0].connect().check(&[("ACL SETUSER app on >pw ~* +blpop +mset +rename", OK)]);
    for node in &nodes {
        let mut app = log_in(node, "app pw");
        app.check(&[("MSET a 1 b 2", OK), ("RENAME a c", OK), ("BLPOP queue 0.05", "*-1\r\n")]);
        node.connect().check(&[("RPUSH queue x", ":1\r\n")]);
        app.check(&[("BLPOP queue 0", "*2\r\n$5\r\nqueue\r\n$1\r\nx\r\n")]);
        node.connect().check(&[("ACL LOG", "*0\r\n")]);
    }
}

#[test]
fn queued_and_blocked_commands_are_checked_again() {
    let single = Server::start();
    let nodes = cluster(&[]);
    for (node, other) in [(&single, &single), (&nodes[0], &nodes[1]), (&nodes[1], &nodes[2]), (&nodes[2], &nodes[0])] {
        let mut admin = other.connect();
        admin.check(&[("ACL SETUSER app reset on >pw ~a ~b ~queue +@all", OK), ("FLUSHALL", OK)]);
        let (mut queuing, mut blocked) = (log_in(node, "app pw"), log_in(node, "app pw"));
        queuing.check(&[("MULTI", OK), ("SET a 1", QUEUED), ("SET b 1", QUEUED), ("GET b", QUEUED)]);
        blocked.send(&[b"BLPOP", b"queue", b"0"]);
        wait_until("that it blocks", || node.connect().line("CLIENT LIST").contains("flags=b"));
        admin.check(&[("ACL SETUSER app resetkeys ~b", OK), ("RPUSH queue x", ":1\r\n")]);
        let replies = queuing.line("EXEC");
        assert!(replies.starts_with("*3\r\n-NOPERM ACLs rules changed"), "{replies}");
        assert!(replies.ends_with("touch the specified keys\r\n+OK\r\n$1\r\n1\r\n"), "{replies}");
        assert_eq!(blocked.reply(), NO_KEY.as_bytes());
        admin.check(&[("EXISTS a", ":0\r\n"), ("LLEN queue", ":1\r\n")]);
    }
}

#[test]
fn changes_reach_open_connections_on_other_nodes() {
    let nodes = cluster(&[]);
    let mut admin = nodes[0].connect();
    admin.check(&[(APP, OK), ("ACL SETUSER app &sport", OK)]);
    let [mut news, mut sport, mut idle] = [(); 3].map(|()| log_in(&nodes[1], "app pw"));
    news.line("SUBSCRIBE news");
    sport.line("SUBSCRIBE sport");
    assert_eq!(nodes[1].connect().line("CLIENT LIST").matches(" user=app ").count(), 3);
    admin.check(&[("ACL SETUSER app resetchannels &sport off", OK)]);
    assert_eq!(news.rest(), "");
    admin.check(&[("PUBLISH sport goal", ":1\r\n")]);
    assert!(sport.reply().ends_with(b"goal\r\n"));
    idle.check(&[("PING", "+PONG\r\n"), ("AUTH app pw", WRONG_PASSWORD)]);
    let mut default = nodes[2].connect();
    default.check(&[("PING", "+PONG\r\n")]);
    admin.check(&[("ACL DELUSER app", ":1\r\n"), ("ACL SETUSER default -flushall", OK)]);
    assert_eq!((idle.rest(), sport.rest()), (String::new(), String::new()));
    default.check(&[("FLUSHALL", NO_FLUSHALL)]);
}

#[test]
fn client_kill_selects_by_user_and_reset_logs_out() {
    let server = Server::start();
    let mut admin = server.connect();
    admin.check(&[(APP, OK)]);
    let (mut killed, mut reset) = (log_in(&server, "app pw"), server.connect());
    assert_contains(&reset.line("HELLO 2 AUTH app pw"), "proto");
    reset.check(&[("GET a", NO_KEY), ("RESET", "+RESET\r\n"), ("GET a", "$-1\r\n")]);
    admin.check(&[("CLIENT KILL USER app", ":1\r\n"), ("CLIENT KILL USER none", "-ERR No such user 'none'\r\n")]);
    assert_eq!(killed.rest(), "");
    admin.check(&[("ACL SETUSER app +acl", OK)]);
    let mut app = log_in(&server, "app pw");
    app.check(&[("ACL DELUSER app", ":1\r\n")]);
    assert_eq!(app.rest(), "");
}

#[test]
fn default_user_keeps_requirepass_until_it_gets_passwords() {
    let nodes = cluster(&["--requirepass", "old"]);
    log_in(&nodes[2], "old").check(&[("CONFIG SET requirepass own", OK)]);
    let mut admin = log_in(&nodes[0], "old");
    admin.check(&[("ACL SETUSER default -flushall", OK)]);
    nodes.iter().for_each(|node| node.connect().check(&[("GET a", NO_AUTH)]));
    log_in(&nodes[2], "own").check(&[("FLUSHALL", NO_FLUSHALL), ("CONFIG SET requirepass old", OK)]);

    admin.check(&[("ACL SETUSER default >new", OK)]);
    assert!(nodes.iter().all(|node| accepts(node, "old") && accepts(node, "new")));
    admin.check(&[("ACL SETUSER default <old", OK), ("PING", "+PONG\r\n")]);
    assert!(nodes.iter().all(|node| !accepts(node, "old") && accepts(node, "new")));
    assert_contains(&admin.line("CONFIG SET requirepass ignored"), "ACL SETUSER default");

    admin.check(&[("ACL SETUSER default requirepass", OK)]);
    assert!(nodes.iter().all(|node| accepts(node, "old") && !accepts(node, "new")));
}

#[test]
fn recovery_setting_lets_a_locked_out_operator_in() {
    let mut nodes = cluster(&[]);
    nodes[0].connect().check(&[("ACL SETUSER default off -@all", OK)]);
    nodes.iter().for_each(|node| node.connect().check(&[("GET a", NO_AUTH), ("AUTH default x", WRONG_PASSWORD)]));
    stop(&mut nodes[1], Signal::TERM);
    nodes[1].start_again(&["--acl-recovery", "--requirepass", "rescue"]);
    nodes[1].connect().check(&[("GET a", NO_AUTH)]);
    let mut operator = log_in(&nodes[1], "rescue");
    assert_contains(&operator.line("ACL LIST"), "user default off");
    wait_until("that the node reaches the others", || nodes[1].http("/health").contains("\"ok\""));
    operator.check(&[("ACL SETUSER admin on >pw +@all", OK)]);
    assert!(accepts(&nodes[0], "admin pw") && !accepts(&nodes[0], "default rescue"));
}

#[test]
fn acl_file_seeds_the_cluster_once() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("users.acl");
    let flags = ["--aclfile", path.to_str().expect("a UTF-8 path")];
    let text = "\u{feff}# users\r\nuser default off\r\nuser admin on >root ~* &* +@all\r\nuser gone on >pw";
    std::fs::write(&path, text).expect("a new file");
    let mut founder = Server::begin(&[&["--found", "3"], &flags[..]].concat());
    let mut others = [(); 2].map(|()| Server::begin(&["--join", &format!("127.0.0.1:{}", founder.peer_port())]));
    founder.wait_until_it_answers();
    founder.connect().check(&[("GET a", NO_AUTH)]);
    others.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that the users spread", || others.iter().all(|node| accepts(node, "admin root")));
    let mut admin = log_in(&others[0], "admin root");
    admin.check(&[("ACL DELUSER gone", ":1\r\n"), (APP, OK)]);
    assert_contains(&admin.line("ACL SAVE"), "not configured to use an ACL file");

    stop(&mut founder, Signal::TERM);
    founder.start_again(&flags);
    founder.wait_until_it_logs("the ACL file differs from the cluster's users");
    assert!(!accepts(&founder, "gone pw") && accepts(&founder, "app pw"));
    wait_until("that the node reaches the others", || founder.http("/health").contains("\"ok\""));

    let mut local = log_in(&founder, "admin root");
    let saved = local.line("ACL LIST");
    local.check(&[("ACL SAVE", OK), ("ACL DELUSER app", ":1\r\n"), ("ACL SETUSER extra", OK), ("ACL LOAD", OK)]);
    assert_eq!(admin.line("ACL LIST"), saved);
    std::fs::write(&path, "user admin on >root +@all\nuser app on hunter2\n").expect("a file");
    assert_contains(&local.line("ACL LOAD"), "users.acl:2: rule 2 after the name: Syntax error");
    assert_eq!(bulks(&admin.line("ACL USERS")), ["admin", "app", "default"]);
    stop(&mut founder, Signal::TERM);
    founder.start_again_without_waiting(&flags);
    let (code, log) = founder.wait_until_it_ends();
    assert!(code == Some(2) && log.contains("users.acl:2") && !log.contains("hunter2"), "{log}");
}

#[test]
fn passwords_appear_nowhere() {
    let mut server = Server::with(&["--slowlog-log-slower-than", "0", "--log-level", "trace"]);
    let (mut admin, mut monitor) = (server.connect(), server.connect());
    monitor.check(&[("MONITOR", OK)]);
    let lines = [
        "ACL SETUSER app on >hunter2 +@all",
        "ACL SETUSER app <hunter2x",
        "ACL SETUSER app (>hunter2",
        "ACL DRYRUN app AUTH hunter2",
        "AUTH app hunter2x",
        "HELLO 2 AUTH app hunter2",
        "ACL LIST",
        "ACL LOG",
        "SLOWLOG GET 100",
        "ECHO end",
    ];
    let mut seen: String = lines.into_iter().map(|line| admin.line(line)).collect();
    assert_contains(&admin.line("INFO stats"), "acl_access_denied_auth:1\r\n");
    while !seen.contains("\"end\"") {
        seen += &String::from_utf8_lossy(&monitor.reply());
    }
    stop(&mut server, Signal::TERM);
    seen += &server.log();
    for entry in std::fs::read_dir(server.data()).expect("a directory").flatten() {
        seen += &String::from_utf8_lossy(&std::fs::read(entry.path()).unwrap_or_default());
    }
    assert!(seen.contains("user/app") && !seen.contains("hunter2"));
}

#[test]
fn log_length_and_default_channels_follow_their_settings() {
    let server = Server::with(&["--acllog-max-len", "2"]);
    let mut admin = server.connect();
    admin.check(&[(APP, OK), ("CONFIG SET acl-pubsub-default allchannels", OK), ("ACL SETUSER new", OK)]);
    let users = bulks(&admin.line("ACL LIST"));
    assert!(users[0].contains("resetchannels &news") && users[2] == "user new off &* -@all", "{users:?}");
    log_in(&server, "app pw").check(&[("GET a", NO_KEY), ("GET b", NO_KEY), ("GET c", NO_KEY)]);
    assert!(admin.line("ACL LOG").starts_with("*2\r\n"));
    admin.check(&[("ACL LOG RESET", OK), ("ACL LOG", "*0\r\n")]);
}

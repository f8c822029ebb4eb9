//! Tests of function libraries, and of the commands of scripts in MONITOR. `compat/differential` compares the replies
//! with Redis.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";
const QUEUED: &str = "+QUEUED\r\n";
const NOT_FOUND: &str = "-ERR Function not found\r\n";
const LIBRARY: &str = "#!lua name=app
local calls, limits = 0
redis.register_function('bump', function(keys, args)
  for _, key in ipairs(keys) do redis.call('incr', key) end
  return redis.call('incr', args[1])
end)
redis.register_function('slow', function(keys, args)
  redis.call('set', keys[1], 'slow')
  for _ = 1, tonumber(args[1]) do end
  return redis.call('exists', keys[1], 'elsewhere')
end)
redis.register_function('calls', function() calls = calls + 1 return calls end)
redis.register_function('cached', function(_, args)
  if not limits then limits = {} limits.value = redis.call('get', args[1]) end
  return limits.value
end)
redis.register_function{function_name = 'peek', flags = {'no-writes'}, callback = function(keys)
  return redis.call('get', keys[1])
end}";

fn cluster() -> Vec<Server> {
    let nodes = start_cluster(&[]);
    wait_until("that all are connected", || nodes.iter().all(|node| node.http("/health").contains("\"ok\"")));
    nodes
}

fn text(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply).into_owned()
}

fn load(client: &mut Connection, code: &str) -> String {
    text(&client.call(&[b"FUNCTION", b"LOAD", code.as_bytes()]))
}

/// A library with one function, which returns `value`.
fn constant(library: &str, function: &str, value: u32) -> String {
    format!("#!lua name={library}\nredis.register_function('{function}', function() return {value} end)")
}

/// A library with a comment of `bytes` letters that compress to about 60 %.
fn noisy(name: &str, bytes: usize) -> String {
    let mut state = name.bytes().map(u64::from).sum::<u64>();
    let noise = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'a' + ((state >> 33) % 26) as u8)
    });
    format!("{}\n-- {}", constant(name, name, 1), noise.take(bytes).collect::<String>())
}

fn kill(node: &mut Server) {
    node.signal(Signal::KILL);
    node.wait_until_it_ends();
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn libraries_hold_on_all_nodes_after_restarts_and_joins() {
    let (mut nodes, mut single) = (cluster(), Server::start());
    assert_eq!(load(&mut nodes[2].connect(), &constant("old", "old", 1)), "$3\r\nold\r\n");
    kill(&mut nodes[2]);
    for node in [&nodes[0], &single] {
        let mut client = node.connect();
        assert_eq!(load(&mut client, &noisy("large", 400_000)), "$5\r\nlarge\r\n");
    }
    nodes[1].connect().check(&[("FCALL large 0", ":1\r\n"), ("FUNCTION DELETE old", OK)]);
    nodes[2].start_again(&[]);
    wait_until("that the absent node has the library", || nodes[2].connect().line("FCALL large 0") == ":1\r\n");
    single.connect().check(&[("FLUSHALL", OK)]);
    nodes.iter_mut().chain([&mut single]).for_each(kill);
    nodes.iter_mut().chain([&mut single]).for_each(|node| node.start_again_without_waiting(&[]));
    nodes.iter_mut().chain([&mut single]).for_each(Server::wait_until_it_answers);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut joiner = Server::begin(&["--join", &format!("127.0.0.1:{}", nodes[0].peer_port())]);
    joiner.wait_until_it_answers();
    for node in nodes.iter().chain([&joiner, &single]) {
        let mut client = node.connect();
        client.check(&[("FCALL large 0", ":1\r\n"), ("FCALL old 0", NOT_FOUND)]);
        assert_contains(&client.line("INFO memory"), "number_of_functions:1\r\nnumber_of_libraries:1\r\n");
    }
}

#[test]
fn functions_work_through_every_node() {
    let (nodes, single) = (cluster(), Server::start());
    concurrent_loads_cannot_share_a_function_name(&nodes);
    a_change_may_be_repeated_once_through_each_node(&nodes);
    a_flush_of_nothing_takes_no_epoch(&nodes[0]);
    for group in [&nodes[..], std::slice::from_ref(&single)] {
        assert_eq!(load(&mut group[0].connect(), LIBRARY), "$3\r\napp\r\n");
        group[0].connect().check(&[("FLUSHALL", OK), ("ACL SETUSER app on >pw ~app:* +@all", OK), ("SET limit 7", OK)]);
        for node in group {
            calls_use_any_keys(node);
            calls_obey_their_user(node);
            libraries_change_inside_multi(node);
            monitor_shows_each_call_once(node);
            a_running_function_is_shown_and_killed(&group[0], node);
        }
        a_transaction_runs_one_version(&group[0]);
    }
    monitor_keeps_its_order_after_a_killed_call(&nodes[0]);
}

fn concurrent_loads_cannot_share_a_function_name(nodes: &[Server]) {
    let mut clients: Vec<Connection> = nodes.iter().map(Server::connect).collect();
    for (index, client) in clients.iter_mut().enumerate() {
        client.send(&[b"FUNCTION", b"LOAD", constant(&format!("l{index}"), "shared", index as u32).as_bytes()]);
    }
    let replies: Vec<String> = clients.iter_mut().map(|client| text(&client.reply())).collect();
    let refused = replies.iter().filter(|reply| *reply == "-ERR Function shared already exists\r\n");
    assert_eq!(refused.count(), 2, "{replies:?}");
    let winner = replies.iter().position(|reply| reply.starts_with('$')).expect("one is loaded");
    clients.iter_mut().for_each(|client| assert_eq!(client.number("FCALL shared 0"), winner as i64));
    clients[0].check(&[("FUNCTION FLUSH", OK)]);
    clients.iter_mut().for_each(|client| client.check(&[("FCALL shared 0", NOT_FOUND)]));
}

fn a_change_may_be_repeated_once_through_each_node(nodes: &[Server]) {
    let (code, exists) = (constant("each", "each", 1), "-ERR Library 'each' already exists\r\n");
    assert_eq!(load(&mut nodes[0].connect(), &code), "$4\r\neach\r\n");
    assert_eq!(load(&mut nodes[1].connect(), &constant("each", "each", 2)), exists);
    nodes[1..].iter().for_each(|node| assert_eq!(load(&mut node.connect(), &code), "$4\r\neach\r\n"));
    nodes.iter().for_each(|node| assert_eq!(load(&mut node.connect(), &code), exists));
    for node in nodes {
        node.connect().check(&[("FUNCTION DELETE each", OK), ("FUNCTION DELETE each", "-ERR Library not found\r\n")]);
    }
}

fn a_flush_of_nothing_takes_no_epoch(node: &Server) {
    let epoch = || {
        let info = node.connect().line("CLUSTER INFO");
        info.lines().find(|line| line.starts_with("cluster_current_epoch:")).expect("the epoch").to_owned()
    };
    // The controller may take an epoch at the same time.
    wait_until("that the epoch stays", || {
        let before = epoch();
        node.connect().check(&[("FUNCTION FLUSH", OK)]);
        epoch() == before
    });
}

/// The first call ends when its node has the second version, which has one more function.
fn a_transaction_runs_one_version(node: &Server) {
    let waits = "redis.register_function('wait', function()
      repeat until redis.call('info', 'memory'):find('number_of_functions:8') return 0
    end)";
    let first = format!("{}\n{waits}", constant("versions", "version", 1));
    let second =
        format!("{}\n{waits}\nredis.register_function('more', function() end)", constant("versions", "version", 2));
    let (mut client, mut admin) = (node.connect(), node.connect());
    assert_eq!(load(&mut admin, &first), "$8\r\nversions\r\n");
    client.check(&[("MULTI", OK), ("FCALL version 0", QUEUED), ("FCALL wait 0", QUEUED), ("FCALL version 0", QUEUED)]);
    client.send(&[b"EXEC"]);
    wait_until("that the function waits", || node.connect().line("FUNCTION STATS").contains("wait"));
    assert_contains(&text(&admin.call(&[b"FUNCTION", b"LOAD", b"REPLACE", second.as_bytes()])), "versions");
    assert_eq!(text(&client.reply()), "*3\r\n:1\r\n:0\r\n:1\r\n");
    client.check(&[("FCALL version 0", ":2\r\n"), ("FUNCTION DELETE versions", OK)]);
}

fn monitor_keeps_its_order_after_a_killed_call(node: &Server) {
    let (mut monitor, mut client) = (node.connect(), node.connect());
    monitor.check(&[("MONITOR", OK)]);
    for line in ["MULTI", "SCRIPT EXISTS none", "FCALL slow 1 endless 1e15", "FCALL bump 0 after"] {
        client.line(line);
    }
    client.send(&[b"EXEC"]);
    wait_until("that the function is killed", || node.connect().line("FUNCTION KILL") == OK);
    assert_contains(&text(&client.reply()), "Script killed");
    let mut lines = std::iter::repeat_with(|| text(&monitor.reply())).skip_while(|line| !line.contains("endless"));
    assert_contains(&lines.nth(1).expect("a line"), "\"FCALL\" \"bump\"");
    assert!(!text(&monitor.reply()).contains("[0 lua]"), "the whole transaction is rolled back");
    client.check(&[("EXISTS after", ":0\r\n")]);
}

fn calls_use_any_keys(node: &Server) {
    let mut client = node.connect();
    client.line("DEL a b c");
    client.check(&[
        ("FCALL bump 0 c", ":1\r\n"),
        ("FCALL BUMP 1 a c", ":2\r\n"),
        ("FCALL bump 2 a b c", ":3\r\n"),
        ("FCALL_RO peek 1 a", "$1\r\n2\r\n"),
        ("FCALL_RO bump 0 c", "-ERR Can not execute a script with write flag using *_ro command.\r\n"),
        // The first attempt finds the key unlocked, and must not leave its guess in the library.
        ("FCALL cached 0 limit", "$1\r\n7\r\n"),
        ("MULTI", OK),
        ("FCALL bump 1 a b", QUEUED),
        ("FCALL none 1 a", QUEUED),
        ("GET a", QUEUED),
        ("EXEC", &format!("*3\r\n:2\r\n{NOT_FOUND}$1\r\n3\r\n")),
    ]);
    assert!((0..20).map(|_| client.number("FCALL calls 0")).any(|calls| calls > 1), "no variable is kept");
}

fn calls_obey_their_user(node: &Server) {
    let mut app = node.connect();
    app.check(&[("AUTH app pw", OK)]);
    assert!(app.number("FCALL bump 2 app:a app:b app:c") > 0);
    assert_contains(&app.line("FCALL bump 1 secret app:c"), "-NOPERM");
    assert_contains(&app.line("FCALL bump 1 app:a secret"), "-ERR The user executing the script can't access");
    node.connect().check(&[("EXISTS secret", ":0\r\n")]);
}

fn libraries_change_inside_multi(node: &Server) {
    let mut client = node.connect();
    client.check(&[("MULTI", OK), ("SET a 1", QUEUED)]);
    assert_eq!(load(&mut client, &constant("new", "new", 5)), QUEUED);
    client.check(&[("FCALL new 1 a", QUEUED), ("FUNCTION DELETE new", QUEUED)]);
    client.check(&[("EXEC", "*4\r\n+OK\r\n$3\r\nnew\r\n:5\r\n+OK\r\n"), ("FCALL new 0", NOT_FOUND)]);
}

fn monitor_shows_each_call_once(node: &Server) {
    let (mut monitor, mut client) = (node.connect(), node.connect());
    client.check(&[("AUTH app pw", OK)]);
    monitor.check(&[("MONITOR", OK)]);
    client.line("FCALL bump 1 app:a app:b");
    let mut client = node.connect();
    let script = "EVAL redis.call('select',1)return(redis.call('get','x')) 0";
    for line in ["FCALL slow 1 s 5e6", "MULTI", script, "FCALL none 0", "GET a", "FCALL bump 1 a b", "EXEC", "PING"] {
        client.line(line);
    }
    let lines = std::iter::repeat_with(|| text(&monitor.reply())).take_while(|line| !line.contains("PING"));
    let shown = lines.map(|line| {
        let (source, command) = line.split_once("] ").expect("a line of MONITOR");
        let source = source.split_once('[').map(|(_, source)| source).filter(|source| source.ends_with("lua"));
        format!("{} {}", source.unwrap_or(""), command.replace('"', "")).trim().to_owned()
    });
    let expected = format!(
        "FCALL bump 1 app:a app:b; 0 lua incr app:a; 0 lua incr app:b; FCALL slow 1 s 5e6; 0 lua set s slow; \
         0 lua exists s elsewhere; MULTI; {script}; 0 lua select 1; 1 lua get x; FCALL none 0; GET a; \
         FCALL bump 1 a b; 0 lua incr a; 0 lua incr b; EXEC"
    );
    assert_eq!(shown.collect::<Vec<_>>().join("; "), expected);
}

fn a_running_function_is_shown_and_killed(caller: &Server, node: &Server) {
    let (mut client, mut admin) = (caller.connect(), node.connect());
    client.send(&[b"FCALL", b"slow", b"1", b"endless", b"1e15"]);
    let running = "$4\r\nname\r\n$4\r\nslow\r\n$7\r\ncommand\r\n*5\r\n$5\r\nFCALL\r\n";
    wait_until("that the function is shown", || node.connect().line("FUNCTION STATS").contains(running));
    assert_contains(&admin.line("SCRIPT KILL"), "You can only call FUNCTION KILL");
    admin.check(&[("FUNCTION KILL", OK)]);
    assert_contains(&text(&client.reply()), "-ERR Script killed by user");
    admin.check(&[("EXISTS endless", ":0\r\n"), ("FUNCTION KILL", "-NOTBUSY No scripts in execution right now.\r\n")]);
}

#[test]
fn busy_error_names_function_kill() {
    let server = Server::with(&["--busy-reply-threshold", "50"]);
    let (mut caller, mut other) = (server.connect(), server.connect());
    load(&mut caller, LIBRARY);
    caller.send(&[b"FCALL", b"slow", b"1", b"endless", b"1e15"]);
    wait_until("that writers are refused", || server.connect().line("SET endless 1").starts_with("-BUSY "));
    assert_contains(&other.line("SET endless 1"), "You can only call FUNCTION KILL");
    other.check(&[("FUNCTION KILL", OK)]);
    assert_contains(&text(&caller.reply()), "-ERR Script killed by user");
}

#[test]
fn limits_refuse_a_library_and_keep_the_others() {
    let node = Server::start();
    let mut client = node.connect();
    assert_eq!(load(&mut client, &noisy("first", 600_000)), "$5\r\nfirst\r\n");
    assert_contains(&load(&mut client, &noisy("second", 600_000)), "after compression; the limit is 524288\r\n");
    let padded =
        |index: usize| format!("{}{}", constant(&format!("p{index}"), &format!("p{index}"), 1), " ".repeat(1_000_000));
    (0..7).for_each(|index| assert_eq!(load(&mut client, &padded(index)), format!("$2\r\np{index}\r\n")));
    assert_contains(&load(&mut client, &padded(7)), "bytes; the limit is 8388608\r\n");
    assert_contains(&load(&mut client, "#!lua name=l\nwhile true do end"), "FUNCTION LOAD timeout");
    assert_contains(&load(&mut client, "#!lua name=l\nlocal s = ('x'):rep(1e9)"), "not enough memory");
    let hoards = "local kept = {} for index = 1, 9 do kept[index] = large .. index end";
    let hoards = format!("local large = ('x'):rep(1e3):rep(4e3) {hoards}");
    let hoards = format!("#!lua name=l\n{hoards} redis.register_function('l', function() return #kept end)");
    assert_contains(&load(&mut client, &hoards), "the limit is half of script-memory-max");
    client.check(&[("ACL SETUSER app on", OK), ("FCALL first 0", ":1\r\n"), ("FCALL second 0", NOT_FOUND)]);
    let saved =
        "\u{feff}#!lua name=saved\r\nserver.register_function('saved', function() return server.call('ping') end)";
    assert_eq!(load(&mut client, saved), "$5\r\nsaved\r\n");
    client.check(&[("FCALL saved 0", "+PONG\r\n")]);
}

/// The loop grows until it suits the speed of the machine.
#[test]
fn slow_top_level_code_runs_on_its_own_thread_and_is_killed() {
    let node = Server::start();
    let (mut client, mut admin) = (node.connect(), node.connect());
    let is_killed = |step: u32| {
        let code = format!("{}\nfor _ = 1, 1e6 * 1.3 ^ {} do end", constant("slow", "slow", 1), step % 20);
        // A loop that is too long is refused, and the previous one stays.
        client.call(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()]);
        client.send(&[b"FCALL", b"slow", b"0"]);
        let has_killed = (0..50).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            admin.line("FUNCTION KILL") == OK
        });
        text(&client.reply()).contains("Script killed") && has_killed
    };
    assert!((0..60).any(is_killed), "the top-level code is never killed");
}

/// Each undeclared key makes the library load again. Its count survives only if the call has ended on the reactor.
#[test]
fn loading_a_library_does_not_use_up_the_time_of_its_function() {
    let node = Server::start();
    let mut client = node.connect();
    let code = "#!lua name=app\nfor _ = 1, 3e5 do end local calls = 0
      redis.register_function('count', function(_, args)
        for _, key in ipairs(args) do redis.call('get', key) end
        for _ = 1, 1000 do end
        calls = calls + 1 return calls
      end)";
    assert_eq!(load(&mut client, code), "$3\r\napp\r\n");
    let stays_on_reactor = |_| client.number("FCALL count 0 a b") == 1 && client.number("FCALL count 0") == 2;
    assert!((0..200).any(stays_on_reactor), "every call with undeclared keys takes the exclusive lock");
}

#[test]
fn monitor_says_when_it_omits_commands_of_a_script() {
    let node = Server::start();
    let (mut monitor, mut client) = (node.connect(), node.connect());
    monitor.check(&[("MONITOR", OK)]);
    client.check(&[("EVAL for\t_=1,9\tdo\tredis.call('echo',('x'):rep(9e5))end 0", "$-1\r\n"), ("PING", "+PONG\r\n")]);
    let shown: Vec<String> = std::iter::repeat_with(|| text(&monitor.reply())).take(7).collect();
    assert!(shown[1..5].iter().all(|line| line.contains("[0 lua] \"echo\"")));
    assert_contains(&shown[5], "[0 lua] \"(further commands are not shown)\"");
    assert_contains(&shown[6], "\"PING\"");
}

fn run_tool(directory: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
    command.args(line.split(' ')).current_dir(directory).output().expect("the tool starts")
}

/// Runs a tool in `directory`, and returns what it prints.
fn tool(directory: &Path, line: &str) -> String {
    let output = run_tool(directory, line);
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn backups_and_exports_have_the_libraries() {
    let (source, target, directory) = (Server::start(), Server::start(), tempfile::tempdir().expect("a directory"));
    let (mut client, directory) = (source.connect(), directory.path());
    let latin1 = b"#!lua name=bytes\nredis.register_function('bytes', function() return '\xe9' end)";
    client.call(&[b"FUNCTION", b"LOAD", latin1]);
    load(&mut client, LIBRARY);
    client.check(&[("SET a 1", OK)]);
    let [from, to] = [&source, &target].map(|node| format!("--at 127.0.0.1:{}", node.port()));
    for line in [
        format!("backup --to backups {from}"),
        "verify --from backups".to_owned(),
        format!("restore --from backups {to}"),
        format!("export dump.rdb {from}"),
    ] {
        assert_contains(&tool(directory, &line), "1 key and 2 function libraries");
    }
    let dump = [&b"FUNCTION"[..], b"DUMP"];
    assert_eq!(target.connect().call(&dump), client.call(&dump));
    target.connect().check(&[("FCALL bump 0 a", ":2\r\n")]);
    let exported = std::fs::read(directory.join("dump.rdb")).expect("the export");
    assert!(exported.windows(latin1.len()).any(|part| part == latin1));

    let empty = Server::start();
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
    tool(&data, &format!("restore --from backup-2 --at 127.0.0.1:{}", empty.port()));
    empty.connect().check(&[("FCALL_RO seven 0", ":7\r\n")]);
}

#[test]
fn tools_name_the_libraries_that_a_target_refuses() {
    let (source, target) = (Server::start(), Server::with(&["--max-pair-bytes", "64KB"]));
    let (mut client, directory) = (source.connect(), tempfile::tempdir().expect("a directory"));
    load(&mut client, &noisy("large", 100_000));
    load(&mut client, "#!lua name=valkey\nserver.register_function('valkey', function() return 1 end)");
    load(&mut client, &format!("{} -- Asks the server. See observer.lua", constant("plain", "plain", 1)));
    client.check(&[("SET a 1", OK)]);
    let [from, to] = [&source, &target].map(|node| format!("--at 127.0.0.1:{}", node.port()));
    let warnings = text(&run_tool(directory.path(), &format!("export dump.rdb {from}")).stderr);
    assert_contains(&warnings, "`valkey` seems to use `server`");
    assert!(!warnings.contains("`plain`"), "{warnings}");

    tool(directory.path(), &format!("backup --to backups {from}"));
    for (flag, end) in [("", "--skip-refused"), (" --skip-refused", "except for 0 keys and 1 function library")] {
        let output = run_tool(directory.path(), &format!("restore --from backups {to}{flag}"));
        assert_eq!(output.status.code(), Some(1));
        ["`large`", "max-pair-bytes", end].iter().for_each(|part| assert_contains(&text(&output.stderr), part));
    }
    target.connect().check(&[("GET a", "$1\r\n1\r\n"), ("FCALL valkey 0", ":1\r\n"), ("FCALL large 0", NOT_FOUND)]);
}

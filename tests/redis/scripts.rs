//! Tests of Lua scripts: their effects on keys, on other clients and on the process. `compat/differential` compares
//! script replies with Redis.

use std::time::{Duration, Instant};

use crate::server::{Connection, Server};

/// Runs a script with keys and arguments, and returns the raw reply.
fn eval(client: &mut Connection, script: &str, keys: &[&str], arguments: &[&str]) -> String {
    let count = keys.len().to_string();
    let words = ["EVAL", script, &count].into_iter().chain(keys.iter().copied()).chain(arguments.iter().copied());
    let words: Vec<&[u8]> = words.map(str::as_bytes).collect();
    String::from_utf8_lossy(&client.call(&words)).into_owned()
}

#[track_caller]
fn check(client: &mut Connection, script: &str, expected: &str) {
    assert_eq!(eval(client, script, &[], &[]), expected, "{script}");
}

#[test]
fn lock_is_released_only_by_its_owner() {
    let server = Server::start();
    let mut client = server.connect();
    let unlock = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    client.check(&[("SET lock mine NX PX 30000", "+OK\r\n"), ("SET lock other NX PX 30000", "$-1\r\n")]);
    assert_eq!(eval(&mut client, unlock, &["lock"], &["other"]), ":0\r\n");
    assert_eq!(eval(&mut client, unlock, &["lock"], &["mine"]), ":1\r\n");
    client.check(&[("GET lock", "$-1\r\n"), ("SET lock other NX PX 30000", "+OK\r\n")]);
}

#[test]
fn scripts_access_many_undeclared_keys_on_disk() {
    let mut server = Server::start();
    let mut client = server.connect();
    for number in 0..30 {
        client.check(&[(&format!("SET k:{number} {number}"), "+OK\r\n")]);
    }
    client.send(&[b"SHUTDOWN"]);
    server.wait_until_it_ends();
    server.start_again(&[]);
    let mut client = server.connect();
    for count in [3, 30] {
        let script = format!(
            "local sum = 0 for i = 0, {} do sum = sum + redis.call('get', 'k:' .. i) end redis.call('set', 'sum', sum) return sum",
            count - 1
        );
        let sum = count * (count - 1) / 2;
        check(&mut client, &script, &format!(":{sum}\r\n"));
        check(&mut client, "return redis.call('incr', 'n')", &format!(":{}\r\n", if count == 3 { 1 } else { 2 }));
        assert_eq!(client.number("INCR sum"), sum + 1);
    }
}

#[test]
fn script_on_a_cold_key_runs_and_is_monitored_once() {
    let mut server = Server::start();
    server.connect().check(&[("SET n 0", "+OK\r\n")]);
    for (number, is_monitored) in [(1, false), (2, true)] {
        server.connect().send(&[b"SHUTDOWN"]);
        server.wait_until_it_ends();
        server.start_again(&[]);
        let (mut client, mut monitor) = (server.connect(), server.connect());
        monitor.check(&[(if is_monitored { "MONITOR" } else { "SELECT 0" }, "+OK\r\n")]);
        assert_eq!(eval(&mut client, "return redis.pcall('incr', KEYS[1])", &["n"], &[]), format!(":{number}\r\n"));
        client.check(&[("GET n", &format!("$1\r\n{number}\r\n"))]);
        if is_monitored {
            let shown = std::iter::repeat_with(|| String::from_utf8_lossy(&monitor.reply()).into_owned());
            let shown: Vec<_> = shown.take_while(|line| !line.contains("\"GET\"")).collect();
            assert_eq!(shown.iter().filter(|line| line.contains("\"incr\" \"n\"")).count(), 1, "{shown:?}");
        }
    }
}

#[test]
fn script_error_keeps_earlier_writes() {
    let server = Server::start();
    let mut client = server.connect();
    assert!(
        eval(&mut client, "redis.call('set', 'a', 1) error('no')", &["a"], &[]).starts_with("-ERR user_script:1: no")
    );
    assert!(eval(&mut client, "redis.call('set', 'b', 1) redis.call('nosuch')", &[], &[]).starts_with("-ERR Unknown"));
    client.check(&[("MGET a b", "*2\r\n$1\r\n1\r\n$1\r\n1\r\n")]);
}

#[test]
fn scripts_in_transactions_see_earlier_commands_and_run_once() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[
        ("MULTI", "+OK\r\n"),
        ("INCR a", "+QUEUED\r\n"),
        ("SELECT 1", "+QUEUED\r\n"),
        ("INCR a", "+QUEUED\r\n"),
    ]);
    // The first attempt discovers the undeclared key `other`, in database 1.
    let queued = eval(&mut client, "redis.call('incr', 'other') return redis.call('incr', KEYS[1])", &["a"], &[]);
    assert_eq!(queued, "+QUEUED\r\n");
    client.check(&[
        ("EXEC", "*4\r\n:1\r\n+OK\r\n:1\r\n:2\r\n"),
        ("DBSIZE", ":2\r\n"),
        ("GET other", "$1\r\n1\r\n"),
        ("SELECT 0", "+OK\r\n"),
    ]);
    client.check(&[("GET a", "$1\r\n1\r\n"), ("MULTI", "+OK\r\n"), ("DBSIZE", "+QUEUED\r\n")]);
    assert_eq!(eval(&mut client, "return redis.call('incr', 'a')", &[], &[]), "+QUEUED\r\n");
    client.check(&[("EXEC", "*2\r\n:1\r\n:2\r\n")]);
}

#[test]
fn whole_database_commands_work_in_scripts() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[("MSET cache:1 a cache:2 b other c", "+OK\r\n")]);
    let delete = "local keys = redis.call('keys', ARGV[1]) for i = 1, #keys, 5000 do \
                  redis.call('del', unpack(keys, i, math.min(i + 4999, #keys))) end return #keys";
    assert_eq!(eval(&mut client, delete, &[], &["cache:*"]), ":2\r\n");
    client.check(&[("DBSIZE", ":1\r\n")]);
    check(&mut client, "return redis.call('scan', 0)[2]", "*1\r\n$5\r\nother\r\n");
    check(&mut client, "redis.call('flushdb') redis.call('set', 'a', 1) return redis.call('dbsize')", ":1\r\n");
    client.check(&[("KEYS *", "*1\r\n$1\r\na\r\n")]);
}

#[test]
fn scripts_are_known_by_their_sha_on_every_connection() {
    let server = Server::with(&["--reactors", "3"]);
    let mut clients: Vec<Connection> = (0..6).map(|_| server.connect()).collect();
    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let loaded = clients[0].call(&[b"SCRIPT", b"LOAD", b"return 1"]);
    assert_eq!(String::from_utf8_lossy(&loaded), format!("$40\r\n{sha}\r\n"));
    let run = format!("EVALSHA {sha} 0");
    clients.iter_mut().for_each(|client| client.check(&[(&run, ":1\r\n")]));
    clients[0].check(&[("SCRIPT FLUSH", "+OK\r\n")]);
    let unknown = "-NOSCRIPT No matching script. Please use EVAL.\r\n";
    clients.iter_mut().for_each(|client| client.check(&[(&run, unknown)]));
    check(&mut clients[1], "return 1", ":1\r\n");
    clients.iter_mut().for_each(|client| client.check(&[(&run, ":1\r\n")]));
}

#[test]
fn long_script_is_atomic() {
    let server = Server::start();
    let (mut client, mut other) = (server.connect(), server.connect());
    client.check(&[("SET n 0", "+OK\r\n")]);
    let script = "for i = 1, 20000 do redis.call('incr', KEYS[1]) end return redis.call('get', KEYS[1])";
    client.send(&[b"EVAL", script.as_bytes(), b"1", b"n"]);
    let mut seen = Vec::new();
    while seen.last() != Some(&20_000) {
        let reply = other.line("GET n");
        seen.push(reply.split("\r\n").nth(1).and_then(|text| text.parse().ok()).expect("a number"));
    }
    seen.dedup();
    assert!(seen == [0, 20_000] || seen == [20_000], "{seen:?}");
    assert_eq!(String::from_utf8_lossy(&client.reply()), "$5\r\n20000\r\n");
}

/// Retries SCRIPT KILL until it has killed the running script.
fn kill(server: &Server) {
    let (mut killer, begun) = (server.connect(), Instant::now());
    while killer.line("SCRIPT KILL") != "+OK\r\n" {
        assert!(begun.elapsed() < Duration::from_secs(30), "no script runs");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn endless_script_reports_busy_and_can_be_killed() {
    let server = Server::with(&["--busy-reply-threshold", "50"]);
    let (mut client, mut other) = (server.connect(), server.connect());
    client.check(&[("SET a before", "+OK\r\n"), ("SCRIPT KILL", "-NOTBUSY No scripts in execution right now.\r\n")]);
    client.send(&[b"EVAL", b"redis.call('set', 'a', 'after') while true do end", b"1", b"a"]);
    let busy = "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n";
    while other.line("SET b 1") != busy {}
    other.check(&[("GET a", "$6\r\nbefore\r\n"), ("SET b 1", busy), ("PING", "+PONG\r\n")]);
    kill(&server);
    let reply = client.reply();
    assert!(reply.starts_with(b"-ERR Script killed by user"), "{}", String::from_utf8_lossy(&reply));
    other.check(&[("GET a", "$6\r\nbefore\r\n"), ("SET b 1", "+OK\r\n")]);
}

#[test]
fn endless_script_does_not_block_shutdown() {
    let mut server = Server::with(&["--drain-timeout", "100ms"]);
    let mut client = server.connect();
    client.send(&[b"EVAL", b"while true do end", b"0"]);
    std::thread::sleep(Duration::from_millis(20));
    server.signal(rustix::process::Signal::TERM);
    let (code, log) = server.wait_until_it_ends();
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn hostile_scripts_end_by_themselves_or_by_a_kill() {
    let server = Server::with(&["--script-memory-max", "16MB"]);
    let mut client = server.connect();
    for script in [
        "while true do pcall(function() while true do end end) end",
        "local function f() pcall(f) return f() end return f()",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "local w = coroutine.wrap(function() while true do pcall(coroutine.yield) end end) while true do w() end",
        "while true do xpcall(error, function() while true do end end) end",
        "while true do redis.pcall('get', 'a') end",
        "while true do pcall(redis.call, 'nosuch') end",
        "return ('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(41))",
        "return ('a'):rep(300000):find('.-.-.-.-b')",
        "return ('x'):rep(100000):gsub('', function() while true do end end)",
        "setmetatable({}, { __index = function(t, k) while true do end end }).x = nil return ({})[1] or (function() while true do end end)()",
        "while true do collectgarbage() end",
        "local t = {} for i = 1, 100000 do t[i] = i % 7 end while true do table.sort(t) end",
    ] {
        client.send(&[b"EVAL", script.as_bytes(), b"0"]);
        kill(&server);
        let reply = client.reply();
        assert!(reply.starts_with(b"-ERR Script killed by user"), "{script}: {}", String::from_utf8_lossy(&reply));
    }
    for script in [
        "return ('x'):rep(1e10)",
        "local s = 'x' while true do s = s .. s end",
        "local t = {} while true do t[#t + 1] = ('y'):rep(1000) .. #t end",
        "local t, s = {}, ('z'):rep(1e6) for i = 1, 1000 do t[i] = s end return t",
        "local t, s = {}, ('z'):rep(1e6) for i = 1, 1000 do t[i] = s end return table.concat(t)",
        "return ('a'):rep(1e6):gsub('a', ('b'):rep(1e6))",
        "return ('a'):rep(1e6):gsub('a+', ('%0'):rep(1e6))",
        "local t, s = {'set', 'k'}, ('z'):rep(1e6) for i = 3, 1000 do t[i] = s end return redis.call(unpack(t))",
        "local function many(n, ...) if n == 0 then return redis.call(...) end return many(n - 1, 'x', ...) end return many(50000)",
        "local function many(n, ...) if n == 0 then return ('x'):find(...) end return many(n - 1, 'x', ...) end return many(50000)",
        "local function many(n, ...) if n == 0 then return cmsgpack.pack(...) end return many(n - 1, 'x', ...) end return many(7900)",
        "local function f() return f() + 1 end return f()",
        "local function f() return (('x'):gsub('x', f)) end return f()",
        "local t = {} for i = 1, 1e5 do t = {t} end return cjson.encode(t)",
        "return cjson.decode(('['):rep(1e6))",
        "return cmsgpack.unpack(('\\145'):rep(1e6))",
        "return cmsgpack.unpack('\\221\\255\\255\\255\\255')",
        "return loadstring(('('):rep(1e5))",
        "return loadstring(string.dump(function() return 1 end))()",
        "local t = {} table.insert(t, -2^31, 1)",
        "table.insert(string, 'x')",
        "string.rep = nil",
        "getmetatable('').__index = nil",
        "return table.sort({3, 2, 1, 5, 4, 9, 8, 7, 6, 0}, function() return true end)",
    ] {
        let begun = Instant::now();
        eval(&mut client, script, &[], &[]);
        assert!(begun.elapsed() < Duration::from_secs(20), "{script} took {:?}", begun.elapsed());
        check(&mut client, "return ('ok'):rep(2)", "$4\r\nokok\r\n");
    }
}

#[test]
fn script_reply_sizes_are_limited() {
    let server = Server::start();
    let mut client = server.connect();
    check(&mut client, "return redis.call('set', 'big', ('x'):rep(1e6))", "+OK\r\n");
    let all = "local t = {} for i = 1, 2000 do t[i] = 'big' end return #redis.call('mget', unpack(t))";
    let full = "-ERR the reply of this transaction exceeds 64 MB";
    assert!(eval(&mut client, all, &[], &[]).starts_with(full));
    client.check(&[("MULTI", "+OK\r\n")]);
    let many = "local t = {} for i = 1, 20 do t[i] = redis.call('get', 'big') end return t";
    (0..10).for_each(|_| assert_eq!(eval(&mut client, many, &["big"], &[]), "+QUEUED\r\n"));
    let replies = client.line("EXEC");
    assert!(replies.len() < 100 << 20 && replies.contains("-ERR "), "{} bytes", replies.len());
}

#[test]
fn pipelined_scripts_and_transactions_reply_in_order() {
    const INCR: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1";
    let server = Server::start();
    let (mut client, mut listener) = (server.connect(), server.connect());
    listener.check(&[("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")]);
    let script = [
        (&*format!("{INCR} n"), ":1\r\n"),
        (&*format!("{INCR} n"), ":2\r\n"),
        ("MULTI", "+OK\r\n"),
        ("INCR n", "+QUEUED\r\n"),
        (&*format!("{INCR} n"), "+QUEUED\r\n"),
        ("EXEC", "*2\r\n:3\r\n:4\r\n"),
        ("EXEC", "-ERR EXEC without MULTI\r\n"),
        ("RENAME n m", "+OK\r\n"),
        ("GET m", "$1\r\n4\r\n"),
        ("WATCH m", "+OK\r\n"),
        (&*format!("{INCR} m"), ":5\r\n"),
        ("MULTI", "+OK\r\n"),
        ("GET m", "+QUEUED\r\n"),
        ("EXEC", "*-1\r\n"),
        ("EVAL \"return redis.call('publish', 'news', 'first')\" 0", ":1\r\n"),
        ("PUBLISH news second", ":1\r\n"),
        ("EVAL \"return redis.call('get', 'not named')\" 0", "$-1\r\n"),
        ("BLPOP none 0.01", "*-1\r\n"),
        ("MULTI", "+OK\r\n"),
        ("GET", "-ERR wrong number of arguments for 'get' command\r\n"),
        ("EXEC", "-EXECABORT Transaction discarded because of previous errors.\r\n"),
        (&*format!("{INCR} m"), ":6\r\n"),
        ("QUIT", "+OK\r\n"),
    ];
    let (lines, replies): (Vec<&str>, Vec<&str>) = script.into_iter().unzip();
    client.send_bytes(format!("{}\r\n", lines.join("\r\n")).as_bytes());
    assert_eq!(client.rest(), replies.concat());
    for message in ["first", "second"] {
        let expected = format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${}\r\n{message}\r\n", message.len());
        assert_eq!(String::from_utf8_lossy(&listener.reply()), expected);
    }
}

/// Asserts that the reply to each script contains the text beside it, and that the node still runs scripts afterwards.
fn check_contains(client: &mut Connection, cases: &[(&str, &str)]) {
    for (script, expected) in cases {
        let reply = eval(client, script, &[], &[]);
        assert!(reply.contains(expected), "{script}: {reply:.300}");
        check(client, "return ('ok'):rep(2)", "$4\r\nokok\r\n");
    }
}

/// In the order of the table in `src/script/mod.rs`.
#[test]
fn lua_advisories_of_redis_and_valkey_do_not_apply() {
    const MISSING: &str = "nonexistent global variable";
    const READ_ONLY: &str = "Attempt to modify a readonly table";
    let server = Server::with(&["--script-memory-max", "16MB"]);
    let mut client = server.connect();
    let parameters = "local p = {} for i = 1, 190 do p[i] = 'p' .. i end \
        local f = loadstring('return function(' .. table.concat(p, ',') .. ', ...) return 7, ... end')() \
        return coroutine.wrap(function() return (f()) end)()";
    let reader = "local parts, n = {'error(', '\"x\")'}, 0 \
        load(function() collectgarbage() n = n + 1 return parts[n] end, '=' .. ('n'):rep(9))()";
    let cases = [
        (parameters, ":7\r\n"),
        ("return type(loadstring(string.dump(function() end)))", "nil"),
        ("local s = string.dump(function() end) return type(load(function() local r = s s = nil return r end))", "nil"),
        ("\x1bLuaQ", "-ERR Error compiling script"),
        ("return struct.pack('>I2147483648', 1)", "integral size overflow"),
        ("return struct.unpack('bc0', '\\255a', 2^63)", "data string too short"),
        ("return struct.unpack('b', 'a', 0.5)", "offset must be 1 or greater"),
        ("return #cmsgpack.pack(('x'):rep(7000):byte(1, -1))", ":7000\r\n"),
        ("local t = {} t[1] = {map = {t}} return t", "-ERR reached lua stack limit"),
        ("return package", MISSING),
        ("return type(os.execute or os.exit or os.getenv or os.remove)", "nil"),
        ("os.clock = nil", READ_ONLY),
        ("return io", MISSING),
        ("return debug", MISSING),
        ("rawset(_G, 'tostring', nil)", READ_ONLY),
        ("setmetatable(_G, nil)", READ_ONLY),
        ("redis.call = nil", READ_ONLY),
        ("return cjson.encode(('\\0'):rep(3e6))", "not enough memory"),
        ("local s = ('x'):rep(6e6) return cmsgpack.pack(s, s, s, s)", "not enough memory"),
        ("return bit.tohex(65535, -2^31)", "0000FFFF"),
        ("return newproxy", MISSING),
        ("collectgarbage('setpause', 7) return collectgarbage('setpause', 9)", ":0\r\n"),
        ("return {unpack({1, 2, 3}, 0, 2^31 - 1)}", "too many results to unpack"),
        ("return {unpack({1, 2, 3}, -2^31, 2^31 - 1)}", "too many results to unpack"),
        ("return {unpack({1, 2, 3}, -2, 2^31 - 1)}", "too many results to unpack"),
        ("return unpack({[-2^31] = 7}, -2^31, -2^31)", ":7\r\n"),
        ("getmetatable('').__index = nil", "attempt to index"),
        ("return type(getmetatable(0) or getmetatable(true) or getmetatable(type) or getmetatable(cjson.null))", "nil"),
        ("return getfenv", MISSING),
        ("return setfenv", MISSING),
        (
            "local s = ('='):rep(2^20 + 1) return {1, select(2, loadstring('return [' .. s .. '[x]' .. s .. ']'))}",
            "too long",
        ),
        (reader, "nnnnnnnnn:1: x"),
        ("return redis.error_reply('ERR a\\r\\n+OK')", "-ERR a  +OK\r\n"),
        ("error('a\\r\\n+OK')", ": a  +OK script"),
        ("return redis.status_reply('a\\r\\n+OK')", "+a  +OK\r\n"),
    ];
    check_contains(&mut client, &cases);
    assert!(client.line("SCRIPT DEBUG YES").starts_with("-ERR"));
}

#[test]
fn every_byte_of_a_string_affects_its_hash() {
    // Keys with equal hashes iterate in an order that depends only on the order of insertion.
    let script = "local function order(length, at, first) \
          local t, r = {}, {} \
          for i = 1, 32 do t[('x'):rep(at - 1) .. string.char(first + 3 * i) .. ('x'):rep(length - at)] = i end \
          for _, i in pairs(t) do r[#r + 1] = i end \
          return table.concat(r, ' ') \
        end \
        for _, length in ipairs({40, 256, 263, 1000}) do \
          for at = 1, length, 1 + math.floor(length / 100) * 2 do \
            local one = order(length, at, 0) \
            if one == order(length, at, 50) and one == order(length, at, 101) then return {length, at} end \
          end \
        end";
    check(&mut Server::start().connect(), script, "$-1\r\n");
}

#[test]
fn keys_of_up_to_256_bytes_iterate_as_in_redis_7() {
    let script = "local t, r = {}, {} for i = 1, 256, 17 do t[('k'):rep(i)] = i end \
        for _, i in pairs(t) do r[#r + 1] = i end return {ok = table.concat(r, ' ')}";
    check(&mut Server::start().connect(), script, "+86 222 154 171 256 205 137 18 188 52 1 35 239 103 69 120\r\n");
}

#[test]
fn library_functions_take_more_than_64_arguments() {
    let server = Server::start();
    let mut client = server.connect();
    for count in [63, 64, 65, 7000] {
        let many = format!("('x'):rep({count}):byte(1, -1)");
        for expression in [
            format!("struct.pack(('B'):rep({count}), {many}) == ('x'):rep({count})"),
            format!("redis.log(redis.LOG_DEBUG, {many}) == nil"),
            format!("string.find('a.c.', '.', 3, true, {many}) == 4"),
            format!("string.gsub('aaa', 'a', 'b', 2, {many}) == 'bba'"),
            format!("select('#', pcall(unpack, {{{many}}})) == {count} + 1"),
            format!("string.rep('a', 2, {many}) == 'aa'"),
            format!("struct.unpack('B', 'ab', 2, {many}) == 98"),
            format!("bit.tohex(255, nil, {many}) == '000000ff'"),
            format!("select(2, cmsgpack.unpack_one('\\1\\2', 1, {many})) == 2"),
        ] {
            check(&mut client, &format!("return {expression}"), ":1\r\n");
        }
    }
    check(&mut client, "redis.log(redis.LOG_WARNING, unpack({[100] = 'the last one'}, 1, 100))", "$-1\r\n");
    server.wait_until_it_logs("the last one");
}

/// `nest(n, f)` calls `f` below `n` protected calls, each of which takes one of Lua's 200 levels of C calls.
const NEST: &str =
    "local function nest(n, f) if n == 0 then return f() end return select(2, pcall(nest, n - 1, f)) end";

#[test]
fn a_call_that_overflows_the_stack_leaves_no_reply_for_the_next() {
    let server = Server::start();
    let mut client = server.connect();
    let script = format!(
        "{NEST} for depth = 180, 200 do \
           nest(depth, function() redis.call('ping') end) \
           local reply = redis.call('exists', ('x'):rep(40):byte(1, -1)) \
           if reply ~= 0 then return reply end \
         end"
    );
    check(&mut client, &script, "$-1\r\n");
    let script = format!(
        "{NEST} local wrong for depth = 180, 200 do \
           nest(depth, function() local reply = redis.pcall('ping') if not reply.ok then wrong = reply end end) \
         end return wrong"
    );
    check(&mut client, &script, "$-1\r\n");
}

/// `fill()` takes all memory that is left, and `hold = nil` gives it back.
const FILL: &str = "local hold, size \
    local function take() while true do hold = {hold, size > 0 and ('x'):rep(size - 8) .. tostring({}) or nil} end end \
    local function fill() for n = 2, 0, -1 do size = n * n * 4000 pcall(collectgarbage) pcall(take) end end";

#[test]
fn running_out_of_memory_is_an_error_of_the_script() {
    let server = Server::with(&["--script-memory-max", "4MB"]);
    let mut client = server.connect();
    // Each rejected call of a Rust function takes the state a few bytes past its limit.
    let exceed = "for i = 1, 300 do pcall(string.rep, 'x', 1000) end";
    let leave_room = "local spare = ('y'):rep(50000) fill() spare = nil for i = 1, 10 do collectgarbage() end";
    for script in [
        // The stack of another coroutine has to grow.
        format!(
            "local c, t = coroutine.create(function() end), {{}} {leave_room} \
             select('#', unpack(t, 1, 600)) pcall(take) coroutine.resume(c, unpack(t, 1, 500))"
        ),
        // A Rust function has to grow the stack for its results.
        "local s = ('\\1'):rep(3000) fill() pcall(cmsgpack.unpack, s)".to_owned(),
        // Coroutines resume each other until the C stack overflows.
        format!(
            "local all = {{}} for i = 1, 210 do \
               all[i] = coroutine.create(function() coroutine.yield() coroutine.resume(all[i + 1]) end) \
               coroutine.resume(all[i]) \
             end fill() {exceed} coroutine.resume(all[1])"
        ),
        // The collector shrinks the stack of a suspended coroutine.
        format!(
            "local c = coroutine.wrap(function() select('#', unpack({{}}, 1, 200)) coroutine.yield() end) \
             {leave_room} c() pcall(take) {exceed} collectgarbage()"
        ),
    ] {
        let reply = eval(&mut client, &format!("{FILL} {script} return 7"), &[], &[]);
        assert!(reply == ":7\r\n" || reply.starts_with("-ERR"), "{script}: {reply}");
        check(&mut client, "return ('ok'):rep(2)", "$4\r\nokok\r\n");
    }
    let log = "local s, t = ('x'):rep(1e5), {} for i = 1, 60 do t[i] = s end redis.log(redis.LOG_DEBUG, unpack(t))";
    check_contains(&mut client, &[(log, "not enough memory")]);
}

#[test]
fn a_table_that_cannot_grow_keeps_its_entries() {
    let server = Server::with(&["--script-memory-max", "4MB"]);
    // The next key moves the integers to a small array part, which fits, and needs a large hash part, which does not.
    let script = format!(
        "{FILL} local t, spare = {{}}, ('y'):rep(20000) \
         for i = 1, 4092 do t[i + 0.5] = i end for i = 1, 4 do t[i] = i end \
         local function grow() t[0.5] = 0 end \
         fill() spare = nil pcall(collectgarbage) \
         local has_grown = pcall(grow) hold = nil pcall(collectgarbage) \
         return not has_grown and t[4]"
    );
    check(&mut server.connect(), &script, ":4\r\n");
}

#[test]
fn loops_inside_library_functions_can_be_killed() {
    let server = Server::start();
    let mut client = server.connect();
    let keys: Vec<_> = (0..30).map(|power| format!("[2^{power}] = 1")).collect();
    let sparse = format!("local t = {{{}}}", keys.join(","));
    for script in [
        &format!("{sparse} while true do table.foreachi(t, getmetatable) end"),
        &format!("{sparse} while true do table.sort(t, getmetatable) end"),
        "return ('x'):rep(1e6):gsub('', ('%0'):rep(1e6))",
        "return ('x'):rep(1e6):find('%f[' .. ('y'):rep(4e6) .. ']')",
    ] {
        client.send(&[b"EVAL", script.as_bytes(), b"0"]);
        kill(&server);
        let reply = client.reply();
        assert!(reply.starts_with(b"-ERR Script killed by user"), "{script}: {}", String::from_utf8_lossy(&reply));
    }
    check_contains(&mut client, &[("table.insert({}, 2^31, 1)", "position out of bounds")]);
}

#[test]
fn a_weak_table_gives_a_complete_reply() {
    let server = Server::start();
    let script = "local keep, weak = {}, setmetatable({}, {__mode = 'k'}) \
        for i = 1, 5000 do keep[i] = {} weak[keep[i]] = true end return {set = weak}";
    let reply = eval(&mut server.connect(), script, &[], &[]);
    assert!(reply.starts_with('*') || reply.contains("weak table"), "{reply:.300}");
}

/// Runs `setup` and then an endless script, and returns once that blocks other writers.
fn block_writers(server: &Server, setup: &str) -> Connection {
    let mut client = server.connect();
    client.line(setup);
    client.send(&[
        b"EVAL",
        b"redis.call('dbsize') redis.log(redis.LOG_WARNING, 'script has begun') while true do end",
        b"0",
    ]);
    server.wait_until_it_logs("script has begun");
    client
}

#[test]
fn read_waits_for_a_script_that_may_keep_an_expired_key() {
    let server = Server::with(&["--busy-reply-threshold", "50"]);
    let mut reader = server.connect();
    reader.check(&[("SET live v EX 600", "+OK\r\n"), ("SET old v PX 1", "+OK\r\n")]);
    std::thread::sleep(Duration::from_millis(5));
    let mut client = block_writers(&server, "SET k v PX 1500");
    std::thread::sleep(Duration::from_millis(1500));
    reader.check(&[("GET old", "$-1\r\n"), ("EXISTS live old absent", ":1\r\n")]);
    for read in ["GET k", "MGET live k", "SINTER k absent"] {
        let reply = reader.line(read);
        assert!(reply.starts_with("-BUSY "), "{read}: {reply}");
    }
    kill(&server);
    client.reply();
    reader.check(&[("GET k", "$-1\r\n")]);
}

#[test]
fn command_behind_a_script_runs_at_the_end_of_its_wait() {
    let server = Server::start();
    let _client = block_writers(&server, "SET k v PX 500");
    let (mut writer, mut deleter) = (server.connect(), server.connect());
    writer.send_bytes(b"PERSIST k\r\nSET n 1 EX 60\r\nHSETEX h EX 60 FIELDS 1 f v\r\nSET at v PXAT 99999999999999\r\n");
    deleter.send_bytes(b"DEL k absent\r\n");
    std::thread::sleep(Duration::from_millis(600));
    let ended_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    kill(&server);
    assert_eq!([writer.reply(), deleter.reply()], [b":0\r\n"; 2]);
    (0..3).for_each(|_| drop(writer.reply()));
    assert!(writer.number("PEXPIRETIME n") > ended_ms + 59_900);
    let field = writer.line("HPEXPIRETIME h FIELDS 1 f");
    assert!(field["*1\r\n:".len()..].trim().parse::<i64>().unwrap() > ended_ms + 59_900);
    assert_eq!(writer.number("PEXPIRETIME at"), 99_999_999_999_999);
}

/// A sliding-window limiter names each call by its microsecond, so calls that share one are counted once.
#[test]
fn rate_limiter_admits_exactly_its_limit() {
    const LIMITER: &str = "local t = redis.call('time') local now = t[1] .. string.format('%06d', t[2]) \
        if redis.call('zcard', KEYS[1]) >= 100 then return 0 end redis.call('zadd', KEYS[1], now, now) return 1";
    let server = Server::start();
    let mut clients = [(); 4].map(|()| server.connect());
    for _ in 0..100 {
        clients.iter_mut().for_each(|client| client.send(&[b"EVAL", LIMITER.as_bytes(), b"1", b"calls"]));
    }
    let admitted = |client: &mut Connection| (0..100).filter(|_| client.reply() == b":1\r\n").count();
    assert_eq!(clients.iter_mut().map(admitted).sum::<usize>(), 100);
}

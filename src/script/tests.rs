//! Tests that run scripts against a host that only records commands.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Args, Span};
use annulus_env::Clock;
use annulus_env::os::OsClock;
use annulus_resp::{Protocol, Reply};

use crate::{CommandHost, Interpreter, Invocation, Options, Script, ScriptLimits, StopReason, Stopped};

/// Echoes each command's last argument; `stop` stops the script.
#[derive(Default)]
struct RecordingHost {
    calls: Vec<String>,
    /// The indexes of the calls that were statements.
    statements: Vec<usize>,
}

impl CommandHost for RecordingHost {
    fn call(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped> {
        let words: Vec<_> = args.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect();
        self.calls.push(words.join(" "));
        match &*words[0] {
            "stop" => return Err(Stopped),
            "fail" => Reply::new(reply, protocol).error("BAD luck"),
            _ => Reply::new(reply, protocol).bulk(args.get(args.count() - 1)),
        }
        Ok(())
    }

    fn call_as_statement(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped> {
        self.statements.push(self.calls.len());
        self.call(args, protocol, reply)
    }
}

fn interpreter() -> Interpreter {
    interpreter_with_clock(&Arc::new(OsClock::default()))
}

fn interpreter_with_clock(clock: &Arc<OsClock>) -> Interpreter {
    Interpreter::new(Arc::clone(clock) as Arc<dyn Clock>, Options { memory_bytes: 16 << 20 })
}

/// Runs a script with the keys `k1` and `k2` and the argument `a`, and returns the raw reply.
fn run(
    interpreter: &Interpreter,
    text: &str,
    limits: ScriptLimits,
    host: &mut RecordingHost,
) -> Result<String, StopReason> {
    let script = Script::new(text.as_bytes()).expect("a script");
    let spans = [Span::new(0, 2), Span::new(2, 2), Span::new(4, 1)];
    let args = Args::new(b"k1k2a", &spans);
    let invocation = Invocation { script: &script, keys: args.first(2), arguments: args.from(2), seed: 7 };
    let mut out = Vec::new();
    interpreter.run(&invocation, limits, host, &mut Reply::new(&mut out, Protocol::Resp2))?;
    Ok(String::from_utf8(out).expect("a text"))
}

#[track_caller]
fn check(interpreter: &Interpreter, text: &str, expected: &str) {
    let reply = run(interpreter, text, ScriptLimits::default(), &mut RecordingHost::default());
    assert_eq!(reply.as_deref(), Ok(expected), "{text}");
}

#[test]
fn scripts_have_their_keys_and_call_their_host() {
    let (interpreter, mut host) = (interpreter(), RecordingHost::default());
    let text = "redis.call('one', KEYS[2], 1.5, 2) return {#KEYS, ARGV[1], redis.pcall('two')}";
    let reply = run(&interpreter, text, ScriptLimits::default(), &mut host);
    assert_eq!(reply.as_deref(), Ok("*3\r\n:2\r\n$1\r\na\r\n$3\r\ntwo\r\n"));
    assert_eq!(host.calls, ["one k2 1.5 2", "two"]);
}

#[test]
fn host_learns_which_calls_are_statements() {
    let (interpreter, mut host) = (interpreter(), RecordingHost::default());
    let text = "local call = redis.call redis.call('a') local b = call('b') call('d', call('c')) \
        if call('e') then b = {call('f')} end b = redis.pcall('g') b = (function() return call('h') end)() return call('i')";
    let reply = run(&interpreter, text, ScriptLimits::default(), &mut host);
    assert_eq!(reply.as_deref(), Ok("$1\r\ni\r\n"));
    assert_eq!(host.calls, ["a", "b", "c", "d c", "e", "f", "g", "h", "i"]);
    assert_eq!(host.statements, [0, 3]);
}

#[test]
fn changes_to_keys_do_not_reach_the_next_run() {
    let interpreter = interpreter();
    let look = "local n = 0 for _ in pairs(KEYS) do n = n + 1 end redis.call(n, KEYS[1], KEYS[2], KEYS.x or 0, ARGV[1], #ARGV)";
    for change in [
        "KEYS[1], ARGV[1] = 7, KEYS",
        "KEYS[3] = 1 error('x')",
        "KEYS.x = 1 redis.call('stop')",
        "KEYS[2] = nil KEYS['2'] = 1",
        "KEYS[1] = nil KEYS[1.5] = 1",
        "table.remove(KEYS) table.insert(ARGV, 1)",
        "setmetatable(KEYS, {__index = {x = 1}})",
        "for i = 1, 1e9 do ARGV[i] = i end",
    ] {
        for _ in 0..3 {
            let mut host = RecordingHost::default();
            let _ = run(&interpreter, &format!("{look} {change}"), ScriptLimits::default(), &mut host);
            assert_eq!(host.calls[0], "2 k1 k2 0 a 1", "{change}");
        }
    }
}

#[test]
fn scripts_cannot_change_globals() {
    let interpreter = interpreter();
    for change in [
        "redis = 1",
        "local function f() type = nil end f()",
        "coroutine.wrap(function() x = 1 end)()",
        "loadstring('redis = 1')()",
        "loadstring('return function() x = 1 end')()()",
        "_G.redis = 1",
        "rawset(_G, 'x', 1)",
        "getfenv(1).x = 1",
    ] {
        let reply = run(&interpreter, change, ScriptLimits::default(), &mut RecordingHost::default());
        assert!(reply.as_ref().is_ok_and(|reply| reply.starts_with("-ERR")), "{change}: {reply:?}");
        check(
            &interpreter,
            "return type(redis) .. tostring((pcall(function() return x end)))",
            "$10\r\ntablefalse\r\n",
        );
    }
}

#[test]
fn keys_capacity_does_not_leak_to_the_next_script() {
    let interpreter = interpreter();
    check(&interpreter, "table.insert(KEYS, 1) table.remove(KEYS)", "$-1\r\n");
    check(&interpreter, "KEYS[1] = nil return #KEYS", ":2\r\n");
}

#[test]
fn errors_report_message_and_position() {
    let interpreter = interpreter();
    for (text, expected) in [
        ("return redis.call('fail')", "-BAD luck script: SHA, on @user_script:1.\r\n"),
        ("\n\nredis.call('fail')", "-BAD luck script: SHA, on @user_script:3.\r\n"),
        ("return redis.pcall('fail')", "-BAD luck\r\n"),
        ("error('x')", "-ERR user_script:1: x script: SHA, on @user_script:1.\r\n"),
        ("return select(2, pcall(redis.call, 'fail'))", "$8\r\nBAD luck\r\n"),
        (
            "return cjson.decode('[')",
            "-ERR user_script:1: Expected value but found T_END at character 2 script: SHA, on @user_script:1.\r\n",
        ),
        ("x = 1", "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1.\r\n"),
        ("return +", "-ERR Error compiling script (new function): user_script:1: unexpected symbol near '+'\r\n"),
    ] {
        let digest = Script::new(text.as_bytes()).expect("a script").digest.to_string();
        check(&interpreter, text, &expected.replace("SHA", &digest));
    }
}

/// The expected values come from Redis 7.0.15; `compat/differential` has more cases.
#[test]
fn libraries_match_redis() {
    let interpreter = interpreter();
    let hex = "local function h(s) return (s:gsub('.', function(c) return ('%02x'):format(c:byte()) end)) end return h";
    for (expression, expected) in [
        ("('abc'):find('(b)(c)')", "2 3 b c"),
        ("('k=v'):match('(%w+)=(%w+)')", "k v"),
        ("('abc'):gsub('%w', '%0%0')", "aabbcc 3"),
        ("('abc'):gsub('', '-')", "-a-b-c- 4"),
        ("('abc'):gsub('%w', { a = '1', b = false })", "1bc 3"),
        ("('THE (quick) fox'):find('%f[%a]%a+%f[%A]', 5)", "6 10"),
        ("('abcabc'):match('(abc)%1')", "abc"),
        ("('a]b'):match('[]]')", "]"),
        ("('  x '):match('^%s*(.-)%s*$')", "x"),
        ("('a(b)c'):match('%b()')", "(b)"),
        ("cjson.encode({ 1, 'a/b', true, 1.5, cjson.null, { a = {} } })", r#"[1,"a\/b",true,1.5,null,{"a":{}}]"#),
        ("cjson.encode({ [1] = 1, [5] = 2 })", "[1,null,null,null,2]"),
        (r#"cjson.decode('{"a":{"b":[7,"\\u00e9"]}}').a.b[2]"#, "é"),
        ("#cjson.decode(('['):rep(1000) .. (']'):rep(1000))", "1"),
        ("cmsgpack.unpack(cmsgpack.pack(1, -200, 'x', 0.1, true))", "1 -200 x 0.1 true"),
        ("cmsgpack.unpack_one('\\1\\2\\163abc', 2)", "-1 abc"),
        ("struct.unpack('>I2Bc0s', struct.pack('>I2Bc0s', 258, 3, 'abcd', 'e'))", "258 abc de 10"),
        ("struct.size('!ibd')", "16"),
        ("bit.band(12, 10, 8) + bit.lshift(1, 31)", "-2147483640"),
        ("bit.tohex(255, -4)", "00FF"),
        ("redis.sha1hex('abc')", "a9993e364706816aba3e25717850c26c9cd0d89d"),
        ("math.random(0)", "user_script:1: bad argument #1 to 'random' (interval is empty)"),
    ] {
        let text = format!(
            "local r = {{ pcall(function() return {expression} end) }} for i = 1, #r do r[i] = tostring(r[i]) end \
             return table.concat(r, ' ', 2)"
        );
        check(&interpreter, &text, &format!("${}\r\n{expected}\r\n", expected.len()));
    }
    for (packed, expected) in [
        ("cmsgpack.pack({ 1, 2, { a = 1 } }, 65536, -129)", "930102 81a16101 ce00010000 d1ff7f"),
        ("struct.pack('!4Bi', 1, 2)", "01000000 02000000"),
        ("struct.pack('>d<hs', 0.5, -2, 'ab')", "3fe0000000000000 feff 616200"),
    ] {
        let expected = expected.replace(' ', "");
        check(&interpreter, &format!("{hex}({packed})"), &format!("${}\r\n{expected}\r\n", expected.len()));
    }
}

#[test]
fn library_changes_do_not_reach_the_next_script() {
    let interpreter = interpreter();
    for text in [
        "string.format = nil",
        "rawset(string, 'x', 1)",
        "setmetatable(string, {})",
        "getmetatable('').__index = nil",
        "redis.call = nil",
        "_G.x = 1",
        "KEYS[1] = 'other'",
        "cjson.encode_max_depth(1)",
        "collectgarbage('stop')",
        "cjson.new().encode = nil",
        "table.insert(string, 'x')",
        "table.insert(cjson.new(), 'x')",
        "math.randomseed(1)",
    ] {
        run(&interpreter, text, ScriptLimits::default(), &mut RecordingHost::default()).expect("an end");
        let unchanged =
            "return {type(string.format), tostring(rawget(string, 'x') or string[1]), KEYS[1], cjson.encode({{1}})}";
        check(&interpreter, unchanged, "*4\r\n$8\r\nfunction\r\n$3\r\nnil\r\n$2\r\nk1\r\n$5\r\n[[1]]\r\n");
    }
    let random =
        || run(&interpreter, "return math.random(1e9)", ScriptLimits::default(), &mut RecordingHost::default());
    assert_eq!(random(), random());
}

#[test]
fn stopped_script_cannot_catch_its_stop() {
    let clock = Arc::new(OsClock::default());
    let interpreter = interpreter_with_clock(&clock);
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "coroutine.resume(coroutine.create(function() while true do end end)) \
         while true do pcall(function() while true do end end) end",
        "while true do xpcall(error, function() while true do end end) end",
        "while true do redis.pcall('x') end",
        "return ('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(41))",
        "return ('x'):rep(100000):gsub('', function() while true do end end)",
    ] {
        let until = clock.monotonic() + Duration::from_millis(5);
        let limits = ScriptLimits { deadline: Some(until), running: None };
        let stopped = run(&interpreter, text, limits, &mut RecordingHost::default());
        assert_eq!(stopped, Err(StopReason::TimedOut), "{text}");
        check(&interpreter, "return 1", ":1\r\n");
    }
    let mut host = RecordingHost::default();
    let stopped = run(&interpreter, "pcall(redis.call, 'stop') redis.call('more')", ScriptLimits::default(), &mut host);
    assert_eq!((stopped, host.calls), (Err(StopReason::Host), vec!["stop".to_owned()]));
}

#[test]
fn memory_limit_fails_the_script_only() {
    let interpreter = interpreter();
    for text in [
        "return ('x'):rep(1e10)",
        "local s = 'x' while true do s = s .. s end",
        "local t, s = {}, ('z'):rep(1e6) for i = 1, 1000 do t[i] = s end return t",
        "return ('a'):rep(1e6):gsub('a+', ('%0'):rep(1e6))",
        "local function f() return ('ab'):gsub('.', function(c) return c == 'a' and ('x'):rep(5e6) or (f()) end) end return f()",
    ] {
        let reply = run(&interpreter, text, ScriptLimits::default(), &mut RecordingHost::default()).expect("an end");
        assert!(reply.starts_with("-ERR "), "{text}: {}", &reply[..reply.len().min(100)]);
        assert!(interpreter.has_run_out_of_memory(), "{text}");
        check(&interpreter, "return redis.error_reply('ERR not enough memory')", "-ERR not enough memory\r\n");
        assert!(!interpreter.has_run_out_of_memory(), "{text}");
    }
    // More arguments than mlua could pass individually.
    let many = "local function many(n, ...) if n == 0 then return redis.call(...) end return many(n - 1, 'x', ...) end \
                return many(50000)";
    check(&interpreter, many, "$1\r\nx\r\n");
}

/// Lua aborts the process if it needs another value slot with no memory left, and mlua does if there are too many
/// slots.
#[test]
fn many_live_values_do_not_abort() {
    let interpreter = interpreter();
    for text in [
        "local t = {} pcall(function() while true do t[#t + 1] = ('x'):rep(1000) .. #t end end) \
         return select('#', pcall(cmsgpack.unpack, ('\\161x'):rep(3900)))",
        "local many = {} for i = 1, 60 do many[i] = 'v' .. i end local depth = 0 \
         local function f() depth = depth + 1 if depth < 60 then return (('x'):gsub('x', f, 1, unpack(many))) end \
         return tostring(select('#', cmsgpack.unpack(('\\161x'):rep(3999)))) end return f()",
    ] {
        run(&interpreter, text, ScriptLimits::default(), &mut RecordingHost::default()).expect("an end");
        check(&interpreter, "return 1", ":1\r\n");
    }
}

//! Tests of the JSON commands, on one node and through every node of three. `compat/run redis-py-modules` has a client's tests.

use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const DOCUMENT: &str = r#"{"a":[1,2.5,"x"],"b":{"a":[],"t":true},"s":"é","n":3}"#;
const NO_KEY: &str = "-ERR could not perform this operation on a key that doesn't exist";

/// Sends each line, and compares the reply without the lengths of its strings and with spaces for line ends.
#[track_caller]
pub(crate) fn expect(client: &mut Connection, script: &[(&str, &str)]) {
    for (line, expected) in script {
        let reply = client.line(line);
        let is_length = |part: &&str| part.strip_prefix('$').is_some_and(|digits| digits.parse::<usize>().is_ok());
        let parts = Vec::from_iter(reply.split_terminator("\r\n").filter(|part| !is_length(part)));
        assert_eq!(parts.join(" "), *expected, "{}", &line[..line.len().min(200)]);
    }
}

fn run_cases(nodes: &[Server]) {
    let cases: [fn(&mut Connection); 7] = [
        set_and_get,
        merge_and_delete,
        scalars,
        arrays,
        replies_in_resp3,
        several_keys,
        limits_leave_the_key_unchanged,
    ];
    for node in nodes {
        for case in cases {
            let mut client = node.connect();
            client.line("DEL k other list");
            expect(&mut client, &[(&format!("JSON.SET k $ {DOCUMENT}"), "+OK")]);
            case(&mut client);
        }
    }
}

#[test]
fn on_one_node() {
    run_cases(&[Server::start()]);
}

#[test]
fn through_any_node_of_three() {
    run_cases(&connected_cluster(&["--request-timeout", "20s"]));
}

fn set_and_get(client: &mut Connection) {
    expect(
        client,
        &[
            ("JSON.GET k", DOCUMENT),
            ("JSON.GET k $..a", r#"[[1,2.5,"x"],[]]"#),
            ("JSON.GET k n .s", r#"{"n":3,".s":"é"}"#),
            ("JSON.GET k n $.none", r#"{"n":[3],"$.none":[]}"#),
            ("JSON.GET k INDENT > NEWLINE / SPACE _ NOESCAPE .b", r#"{/>"a":_[],/>"t":_true/}"#),
            ("JSON.GET k .none", "-ERR Path '$.none' does not exist"),
            ("JSON.GET k $[", "-ERR JSON Path error: expected a quoted name, an index, `*` or `?` at position 3"),
            ("JSON.GET other", "$-1"),
            ("JSON.SET other $.a 1", "-ERR new objects must be created at the root"),
            ("JSON.SET other $ 1 XX", "$-1"),
            ("JSON.SET k $.n 4 NX", "$-1"),
            ("JSON.SET k $.x 4 XX", "$-1"),
            ("JSON.SET k $.x.y 4", "$-1"),
            ("JSON.SET k $.x 4 NX XX", "-ERR syntax error"),
            ("JSON.SET k $.x {", "-ERR EOF while parsing an object at line 1 column 1"),
            ("JSON.SET k $.x [1e16,18446744073709551615,1.0]", "+OK"),
            ("JSON.GET k x", "[1e16,18446744073709551615,1.0]"),
            ("JSON.TYPE k $.x[*]", "*3 number number number"),
            ("JSON.TYPE k .n", "integer"),
            ("JSON.TYPE k .none", "$-1"),
            ("JSON.OBJKEYS k", "*5 a b s n x"),
            ("JSON.OBJLEN k $['a','b']", "*2 $-1 :2"),
            ("JSON.OBJLEN k .a", "-WRONGTYPE wrong type of path value - expected object but found array"),
            ("JSON.RESP k $['a','b']", "*2 *4 +[ :1 2.5 x *5 +{ a *1 +[ t +true"),
            ("JSON.DEBUG MEMORY k .a", ":11"),
            ("JSON.TYPE k . extra", "-ERR wrong number of arguments for 'json.type' command"),
        ],
    );
}

fn merge_and_delete(client: &mut Connection) {
    expect(
        client,
        &[
            (r#"JSON.MERGE k $ {"b":{"a":null,"u":{"v":null}},"n":[]}"#, "+OK"),
            ("JSON.MERGE k $.n null", "+OK"),
            ("JSON.MERGE k $.m 7", "+OK"),
            ("JSON.DEL k $.a[?(@>1)]", ":1"),
            ("JSON.GET k", r#"{"a":[1,"x"],"b":{"t":true,"u":{}},"s":"é","m":7}"#),
            ("JSON.CLEAR k $..*", ":3"),
            ("JSON.FORGET k $.none", ":0"),
            ("JSON.GET k", r#"{"a":[],"b":{},"s":"é","m":0}"#),
            ("JSON.DEL k $", ":1"),
            ("EXISTS k", ":0"),
            ("JSON.DEL k", ":0"),
            ("JSON.CLEAR k", NO_KEY),
        ],
    );
}

fn scalars(client: &mut Connection) {
    expect(
        client,
        &[
            ("JSON.NUMINCRBY k $.a[*] 1", "[2,3.5,null]"),
            ("JSON.NUMMULTBY k .n 2.0", "6.0"),
            ("JSON.NUMPOWBY k .a[0] 3", "8"),
            ("JSON.NUMINCRBY k .s 1", "-ERR Path '$.s' does not exist or does not contains a number"),
            ("JSON.NUMINCRBY k .n true", "-ERR bad input number"),
            ("JSON.NUMMULTBY k $.a[*] 1e308", "-ERR result is not a number"),
            ("JSON.NUMINCRBY k $.a[1,0] 9223372036854775807", "-ERR numeric overflow"),
            ("JSON.GET k a", r#"[8,3.5,"x"]"#),
            ("JSON.NUMINCRBY other $ 1", NO_KEY),
            (r#"JSON.STRAPPEND k $['s','n'] "\n""#, "*2 :3 $-1"),
            ("JSON.STRAPPEND k .s 1", "-WRONGTYPE wrong type of path value - expected string but found 1"),
            ("JSON.STRLEN k s", ":3"),
            ("JSON.STRLEN other", "$-1"),
            ("JSON.STRLEN other $", NO_KEY),
            ("JSON.TOGGLE k $.b.*", "*2 $-1 :0"),
            ("JSON.TOGGLE k b.t", "true"),
        ],
    );
}

fn arrays(client: &mut Connection) {
    expect(
        client,
        &[
            ("JSON.ARRAPPEND k $..a 4 {}", "*2 :5 :2"),
            ("JSON.ARRINSERT k $..a 3 0", "-ERR index out of bounds"),
            ("JSON.ARRINSERT k ..a -1 0", ":3"),
            ("JSON.GET k $..a", r#"[[1,2.5,"x",4,0,{}],[4,0,{}]]"#),
            ("JSON.ARRINDEX k $..a 4", "*2 :3 :0"),
            ("JSON.ARRINDEX k $..a 4 1 -1", "*2 :3 :-1"),
            ("JSON.ARRINDEX k .a 4.0", ":-1"),
            ("JSON.ARRPOP k $..a", "*2 {} {}"),
            ("JSON.ARRPOP k .a -9223372036854775808", "1"),
            ("JSON.ARRTRIM k $..a 2 99", "*2 :2 :0"),
            ("JSON.ARRPOP k .b.a", "$-1"),
            ("JSON.ARRLEN k $.*", "*4 :2 $-1 $-1 $-1"),
            ("JSON.ARRAPPEND k .n 1", "-ERR Path '$.n' does not exist or not an array"),
            ("JSON.ARRTRIM k .a x 1", "-ERR Couldn't parse as integer"),
        ],
    );
}

fn replies_in_resp3(client: &mut Connection) {
    client.line("HELLO 3");
    expect(
        client,
        &[
            ("JSON.NUMINCRBY k $.a[*] 17.49", "*3 ,18.49 ,19.99 _"),
            ("JSON.NUMINCRBY k .n 1", "*1 :4"),
            ("JSON.TYPE k $.n", "*1 *1 integer"),
            ("JSON.TYPE other", "*1 _"),
            ("JSON.RESP k .a[1]", ",19.99"),
            ("JSON.GET k $.n", "[4]"),
        ],
    );
}

fn several_keys(client: &mut Connection) {
    expect(
        client,
        &[
            ("RPUSH list x", ":1"),
            ("JSON.MSET k $.n 4 other $.n 5", "-ERR new objects must be created at the root"),
            ("JSON.MSET k $.n 4 list $ 5", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("JSON.MSET k $.n 4 other $", "-ERR wrong number of arguments for 'json.mset' command"),
            ("JSON.MGET k other list $.n", "*3 [3] $-1 $-1"),
            ("JSON.MSET other $ {} k $.n 4 other $.m 5", "+OK"),
            ("JSON.MGET k other .n", "*2 4 $-1"),
            ("JSON.GET other", r#"{"m":5}"#),
        ],
    );
}

fn limits_leave_the_key_unchanged(client: &mut Connection) {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let too_deep = "-ERR the document would be nested more than 128 levels deep";
    expect(
        client,
        &[
            (&format!("JSON.SET k $ {}", nested(100_000)), "-ERR recursion limit exceeded at line 1 column 129"),
            (&format!("JSON.SET k $.n {}", nested(128)), too_deep),
            (&format!("JSON.ARRAPPEND k $.a {}", nested(127)), too_deep),
            (
                &format!("JSON.DEL k $[?{}@]", "(".repeat(1000)),
                "-ERR the path nests filters and parentheses more than 32 levels deep",
            ),
            (
                &format!("JSON.GET k{}", format!(" $.{}", "a".repeat(60_000)).repeat(5)),
                "-ERR the paths are longer than 256 KB in total",
            ),
            // Redis would not fail, so the transaction is rolled back.
            ("MULTI", "+OK"),
            ("JSON.SET k $.n 9", "+QUEUED"),
            (&format!("JSON.SET k $.n {}", nested(128)), "+QUEUED"),
        ],
    );
    assert_eq!(client.line("EXEC").matches("nested more than 128 levels").count(), 2);
    let unchanged = format!(" k $.a[?(@==1||@=~'{}')] 1", "(x)".repeat(100));
    expect(client, &[(&format!("JSON.MSET{}", unchanged.repeat(20)), "+OK"), ("JSON.GET k", DOCUMENT)]);
}

#[test]
fn documents_stay_within_the_pair_limit() {
    let server = Server::with(&["--max-pair-bytes", "4KB"]);
    let too_large = "-ERR the document would exceed 4095 bytes (max-pair-bytes less its key)";
    let string = |bytes: usize| format!("\"{}\"", "x".repeat(bytes - 2));
    expect(
        &mut server.connect(),
        &[
            (&format!("JSON.SET k $ {}", string(4096)), too_large),
            (&format!("JSON.SET k $ {}", string(4095)), "+OK"),
            (r#"JSON.STRAPPEND k "x""#, too_large),
            (&format!("JSON.MSET j $ 1 k $ {}", string(4096)), too_large),
            ("EXISTS j", ":0"),
        ],
    );
}

fn long_commands(nodes: &[Server]) -> u64 {
    let count = |info: String| info.lines().find_map(|line| line.strip_prefix("long_commands:")?.parse::<u64>().ok());
    nodes.iter().map(|node| count(node.connect().line("INFO")).expect("a count")).sum()
}

fn much_work_leaves_the_reactor(nodes: &[Server]) {
    let mut clients = Vec::from_iter(nodes.iter().map(Server::connect));
    let large = format!(r#"JSON.SET large $ {{"s":"{}","n":0}}"#, "x".repeat(3 << 20));
    let text = format!(r#"JSON.SET text $ ["{}"]"#, "a".repeat(200_000));
    let endless = "JSON.GET text $[?(@=~'(a{30}){30}b')]".to_owned();
    let refusal = "-ERR the path visits too many values for a document of this size; use fewer or simpler paths";
    expect(&mut clients[0], &[(&text, "+OK")]);
    assert_eq!(long_commands(nodes), 0);
    let slow = "JSON.GET text $[?(@=~'a{9}b')]".to_owned();
    for (line, reply) in [(&large, "+OK"), (&endless, refusal), (&slow, "[]")] {
        let before = long_commands(nodes);
        expect(&mut clients[0], &[(line, reply)]);
        assert_eq!(long_commands(nodes), before + 1);
    }
    // Each command is short, but not all of them together. None may be lost, repeated or overtaken.
    for (turn, client) in clients.iter_mut().enumerate() {
        let before = long_commands(nodes);
        client.send_bytes("JSON.NUMINCRBY large n 1\r\nJSON.GET large n\r\n".repeat(3).as_bytes());
        for count in (1..=3).flat_map(|count| [3 * turn + count; 2]) {
            assert_eq!(client.reply(), format!("$1\r\n{count}\r\n").as_bytes());
        }
        assert!(nodes.len() > 1 || long_commands(nodes) > before);
    }
    let count = 3 * nodes.len();
    let client = clients.last_mut().expect("a client");
    expect(client, &[(&format!("JSON.MGET {}n", "large ".repeat(6)), &format!("*6{}", format!(" {count}").repeat(6)))]);
    // A read at ONE takes no locks, and leaves the reactor all the same.
    expect(client, &[("SET string 1", "+OK"), ("CONSISTENCY READ ONE", "+OK")]);
    let several = format!("JSON.MGET none string {}$.s[0]", "large ".repeat(30));
    let matches = format!("*32 $-1 $-1{}", " []".repeat(30));
    for (line, reply) in [(&endless, refusal), (&several, &matches)] {
        let before = long_commands(nodes);
        expect(client, &[(line, reply)]);
        assert_eq!(long_commands(nodes), before + 1);
    }
}

#[test]
fn much_work_leaves_the_reactor_of_one_node() {
    much_work_leaves_the_reactor(&[Server::start()]);
}

#[test]
fn much_work_leaves_the_reactors_of_three_nodes() {
    much_work_leaves_the_reactor(&connected_cluster(&["--request-timeout", "20s"]));
}

//! The style rules. Each is a function from a parsed file to its violations, and has a test that breaks it.

use crate::source::{Mention, Source};
use crate::{layers, packing, vocabulary};

const FUNCTION_LINES: usize = 70;
const FILE_LINES: usize = 800;

const MACROS: &[&str] = &["dbg", "todo", "unimplemented"];
const MARKERS: &[&str] = &["TODO", "FIXME"];
const VAGUE_NAMES: &[&str] = &["util", "utils", "common", "helper", "helpers", "manager", "misc"];
/// Names of `std::net` that are plain values. All others are sockets or name lookups.
const ADDRESSES: &[&str] =
    &["SocketAddr", "SocketAddrV4", "SocketAddrV6", "IpAddr", "Ipv4Addr", "Ipv6Addr", "AddrParseError"];

type Rule = fn(&Source) -> Vec<String>;

const RULES: &[Rule] = &[
    layers::check,
    vocabulary::check,
    packing::check,
    relative_paths,
    globs,
    header,
    file_length,
    function_length,
    banned_words,
    broken_string,
    io_outside_env,
    file_name,
];

pub(crate) fn check(source: &Source) -> Vec<String> {
    RULES.iter().flat_map(|rule| rule(source)).collect()
}

/// Paths start at `crate`, so that dependencies are visible. Tests may use `super::` for their own file.
fn relative_paths(source: &Source) -> Vec<String> {
    let relative =
        source.mentions.iter().filter(|mention| mention.segments[0] == "super" && mention.segments.len() > 1);
    relative
        .filter(|mention| mention.segments[1] == "super" || !source.is_test(mention.line))
        .map(|mention| source.at(mention.line, "write `crate::module::Item` (tests may use one `super::`)"))
        .collect()
}

fn globs(source: &Source) -> Vec<String> {
    let inside = |line| source.functions.iter().any(|function| function.first < line && line < function.last);
    let of_enum = |mention: &Mention| {
        let last = mention.segments.iter().rev().nth(1);
        last.is_some_and(|name| name.starts_with(char::is_uppercase))
    };
    let starred = source.mentions.iter().filter(|mention| mention.segments.last().is_some_and(|name| name == "*"));
    starred
        .filter(|mention| mention.imported && !(inside(mention.line) && of_enum(mention)))
        .map(|mention| {
            source.at(mention.line, "glob import; name the items (an enum's variants inside a function may)")
        })
        .collect()
}

fn header(source: &Source) -> Vec<String> {
    let has_header = source.lines.first().is_some_and(|line| line.starts_with("//!"));
    if has_header || source.tokens.is_empty() { Vec::new() } else { vec![source.at(1, "a file needs a `//!` header")] }
}

fn file_length(source: &Source) -> Vec<String> {
    let count = source.lines.len();
    if count <= FILE_LINES {
        Vec::new()
    } else {
        vec![source.at(count, &format!("a file has at most {FILE_LINES} lines"))]
    }
}

fn function_length(source: &Source) -> Vec<String> {
    let long = source.functions.iter().filter(|function| function.last - function.first >= FUNCTION_LINES);
    long.map(|function| {
        let lines = function.last - function.first + 1;
        source.at(function.first, &format!("`{}` has {lines} lines of {FUNCTION_LINES}", function.name))
    })
    .collect()
}

fn banned_words(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    let at = |index: usize| source.tokens.get(index).map_or("", |token| token.text.as_str());
    for (index, token) in source.tokens.iter().enumerate() {
        let next = (at(index + 1), at(index + 2), at(index + 3));
        match (token.text.as_str(), next) {
            (name, ("!", ..)) if MACROS.contains(&name) => found.push(source.at(token.line, &format!("`{name}!`"))),
            ("#", ("[", "ignore", _)) => found.push(source.at(token.line, "an ignored test checks nothing")),
            (".", ("unwrap", "(", ")")) if !source.is_test(token.line) => {
                found.push(source.at(token.line, "`unwrap()` outside tests; `expect` says why it cannot fail"));
            }
            _ => {}
        }
    }
    for (line, text) in &source.comments {
        let marks = MARKERS.iter().filter(|mark| text.contains(**mark));
        found.extend(marks.map(|mark| source.at(*line, &format!("`{mark}` in a comment"))));
    }
    found
}

/// A string continued with two backslashes would contain a backslash, a line break and the indentation.
fn broken_string(source: &Source) -> Vec<String> {
    let broken = source.lines.iter().enumerate().filter(|(_, line)| line.ends_with(r"\\"));
    broken.map(|(index, _)| source.at(index + 1, "a string is continued with two backslashes; use one")).collect()
}

/// Only `env` touches files, sockets, threads and clocks. Tests may start threads; `tests/` and the build script are exempt.
fn io_outside_env(source: &Source) -> Vec<String> {
    if !source.path.starts_with("src/") || source.path.starts_with("src/env/") || source.path.ends_with("/build.rs") {
        return Vec::new();
    }
    let tokio_instant = source.mentions.iter().any(|mention| mention.segments.join("::") == "tokio::time::Instant");
    let violation = |mention: &Mention| {
        let names: Vec<&str> = mention.segments.iter().map(String::as_str).collect();
        match names.as_slice() {
            ["std", "fs", ..] => Some("files go through env::Disk"),
            ["std" | "tokio", "net", rest @ ..] if rest.first().is_none_or(|name| !ADDRESSES.contains(name)) => {
                Some("sockets come from env::Net")
            }
            ["std", "thread", ..] if !source.is_test(mention.line) => {
                Some("threads come from env::Pool and env::Reactors")
            }
            ["std", "time", "Instant", ..] | [.., "SystemTime"] | [.., "SystemTime", _] => {
                Some("time comes from env::Clock")
            }
            ["Instant", "now"] if !tokio_instant => Some("time comes from env::Clock"),
            _ => None,
        }
    };
    source.mentions.iter().filter_map(|mention| Some(source.at(mention.line, violation(mention)?))).collect()
}

fn file_name(source: &Source) -> Vec<String> {
    let versioned = |name: &str| {
        name.rsplit_once("_v")
            .is_some_and(|(_, number)| !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()))
    };
    let parts = source.path.split('/').map(|part| part.trim_end_matches(".rs"));
    let bad = parts.filter(|part| VAGUE_NAMES.contains(part) || versioned(part));
    bad.map(|part| source.at(1, &format!("`{part}` is vague; name the file after its one job"))).collect()
}

/// Asserts that `text` as the file `path` breaks exactly the rules whose messages contain `wanted`, in order.
pub(crate) fn expect(path: &str, text: &str, wanted: &[&str]) {
    let found = check(&Source::parse(path, &format!("//! Doc.\n{text}")));
    let same = found.len() == wanted.len() && found.iter().zip(wanted).all(|(got, part)| got.contains(part));
    assert!(same, "{path} {text:?}: wanted {wanted:?}, found {found:#?}");
}

#[test]
fn relative_paths_and_globs_are_found() {
    expect("src/env/os.rs", "use super::Clock;", &["write `crate::"]);
    expect("src/env/os.rs", "#[cfg(test)]\nmod tests {\n use super::Clock;\n use super::super::Disk;\n}", &["os.rs:5"]);
    expect("src/env/os.rs", "pub(super) fn f() {}", &[]);
    expect("src/env/os.rs", "use std::io::*;", &["glob"]);
    expect("src/env/os.rs", "use std::{fmt, io::{self, *}};\npub use crate::env::Kind::*;", &["glob", "glob"]);
    expect("src/env/os.rs", "fn f() {\n use crate::env::Kind::*;\n use std::fmt::*;\n}", &[":4: glob"]);
    expect("src/env/os.rs", "fn f(a: &u8) -> impl Iterator + use<'_> { 2 * 3; }", &[]);
}

#[test]
fn headers_and_lengths_are_found() {
    let found = check(&Source::parse("src/env/os.rs", "use std::io;\n"));
    assert_eq!(found, ["src/env/os.rs:1: a file needs a `//!` header"]);
    assert!(check(&Source::parse("src/env/os.rs", "\n")).is_empty());
    expect("src/env/os.rs", &"\n".repeat(FILE_LINES - 1), &[]);
    expect("src/env/os.rs", &"\n".repeat(FILE_LINES), &["at most 800"]);
    let function = |lines: usize| format!("fn long(a: [u8; 2]) {{{}}}", "\n".repeat(lines - 1));
    expect("src/env/os.rs", &function(FUNCTION_LINES), &[]);
    expect("src/env/os.rs", &function(FUNCTION_LINES + 1), &[":2: `long` has 71 lines"]);
}

#[test]
fn banned_words_are_found() {
    expect("src/env/os.rs", "fn f() { dbg!(1); todo!(); unimplemented!() }", &["dbg!", "todo!", "unimplemented!"]);
    expect("src/env/os.rs", "// TODO later\n/* FIXME */", &[":2: `TODO`", ":3: `FIXME`"]);
    expect("src/env/os.rs", "const X: &str = r#\"TODO \" dbg!() .unwrap()\"#;", &[]);
    expect("tests/engine/a.rs", "#[ignore = \"slow\"]\nfn f() {}", &["ignored test"]);
    expect("src/env/os.rs", "fn f() { a.unwrap(); b.unwrap_or(1); }", &["`unwrap()`"]);
    expect(
        "src/env/os.rs",
        "#[cfg(test)]\nmod tests { fn f() { a.unwrap() } }\nfn g() { a.unwrap() }",
        &[":4: `unwrap()`"],
    );
}

#[test]
fn broken_strings_are_found() {
    expect("src/env/os.rs", "const X: &str = \"a \\\n  b\";", &[]);
    expect("src/env/os.rs", "const X: &str = \"a \\\\\n  b\";", &[":2: a string is continued"]);
}

#[test]
fn only_env_accesses_the_machine() {
    expect("src/env/os.rs", "use std::{fs, net::TcpStream, thread, time::{Instant, SystemTime}};", &[]);
    expect("src/base/types/a.rs", "use std::fs;\nuse std::{fs::File, io};", &[":2: files", ":3: files"]);
    expect(
        "src/base/types/a.rs",
        "use std::net::{SocketAddr, TcpStream};\nuse std::net;",
        &[":2: sockets", ":3: sockets"],
    );
    expect("src/base/types/a.rs", "use tokio::net::TcpListener;", &["sockets"]);
    expect("src/base/types/a.rs", "fn f() { std::thread::sleep(d) }", &["threads"]);
    expect("src/base/types/a.rs", "#[cfg(test)]\nmod tests { fn f() { std::thread::scope(g) } }", &[]);
    expect("src/base/types/a.rs", "fn f() { Instant::now(); std::time::SystemTime::now() }", &["time", "time"]);
    expect("src/base/types/a.rs", "use std::time::{Duration, Instant};", &["time"]);
    expect("src/base/types/a.rs", "use tokio::time::Instant;\nfn f() { Instant::now() }", &[]);
}

#[test]
fn vague_file_names_are_found() {
    expect("src/storage/util.rs", "", &["`util` is vague"]);
    expect("src/storage/helpers/mod.rs", "", &["`helpers` is vague"]);
    expect("src/storage/block_v2.rs", "", &["`block_v2` is vague"]);
    expect("src/storage/block_v.rs", "", &[]);
}

#[test]
fn characters_lifetimes_and_comments_do_not_confuse_the_tokenizer() {
    expect(
        "src/env/os.rs",
        "fn f<'a>(x: &'a u8) { g('\"', '\\'', b'{', \"\\\"\"); } // \"\nuse std::io::*;",
        &["glob"],
    );
    expect("src/env/os.rs", "/* a /* b */ use std::io::*; */\nuse std::io::*;", &[":3: glob"]);
}

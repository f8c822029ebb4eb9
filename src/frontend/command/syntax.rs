//! Parses the argument syntax of the command table, such as `key value [NX | XX] [GET] [EX seconds | KEEPTTL]`.
//!
//! | notation | meaning |
//! | --- | --- |
//! | `word` | a value, whose name determines its type |
//! | `WORD value` | a literal token and its values |
//! | `a \| b` | alternatives |
//! | `[a b]` | optional |
//! | `(a b)` | a group |
//! | `a ...` | one or more |
//!
//! HELP shows the text unchanged. `COMMAND DOCS` returns the parsed form in Redis's fields, from which redis-cli builds
//! its typing hints.

use annulus_resp::Reply;

/// One argument, or a group of arguments.
#[derive(Debug)]
pub(super) struct Argument<'a> {
    /// The literal token that precedes the value, or that makes up the whole argument.
    token: Option<&'a str>,
    shape: Shape<'a>,
    is_optional: bool,
    is_multiple: bool,
    /// Whether the token is repeated too: `[GET key] ...`, but not `[GET key ...]`.
    repeats_token: bool,
}

#[derive(Debug)]
enum Shape<'a> {
    /// Only the token.
    Token,
    Value(&'a str),
    OneOf(Vec<Argument<'a>>),
    Block(Vec<Argument<'a>>),
}

/// Parses `syntax` into its arguments.
pub(super) fn parse(syntax: &str) -> Vec<Argument<'_>> {
    Parser { rest: syntax }.alternatives()
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    /// Returns the next bracket, bar or word.
    fn next(&mut self) -> Option<&'a str> {
        let rest = self.rest.trim_start();
        let is_end = |at: usize, letter: char| at > 0 && (letter == ' ' || "[]()|".contains(letter));
        let is_sign = rest.starts_with(['[', ']', '(', ')', '|']);
        let end = if is_sign {
            Some(1)
        } else {
            rest.char_indices().find(|(at, letter)| is_end(*at, *letter)).map(|(at, _)| at)
        };
        let (word, rest) = rest.split_at(end.unwrap_or(rest.len()));
        self.rest = rest;
        Some(word).filter(|word| !word.is_empty())
    }

    /// Parses up to the next closing bracket, and consumes it.
    fn alternatives(&mut self) -> Vec<Argument<'a>> {
        let mut rows: Vec<Vec<Argument<'a>>> = vec![Vec::new()];
        loop {
            let row = rows.last_mut().expect("there is a first row");
            match self.next() {
                None | Some("]" | ")") => break,
                Some("|") => rows.push(Vec::new()),
                Some("...") => row.last_mut().into_iter().for_each(Argument::repeat),
                Some("[") => row.push(Argument { is_optional: true, ..Argument::group(self.alternatives()) }),
                Some("(") => push_argument(row, Argument::group(self.alternatives())),
                Some(word)
                    if word.starts_with(|letter: char| letter.is_ascii_uppercase() || "*=~$".contains(letter)) =>
                {
                    row.push(Argument { token: Some(word), ..Argument::new(Shape::Token) });
                }
                Some(word) => push_argument(row, Argument::new(Shape::Value(word))),
            }
        }
        if rows.len() == 1 {
            return rows.remove(0);
        }
        vec![Argument::new(Shape::OneOf(rows.into_iter().map(Argument::group).collect()))]
    }
}

/// Appends an argument to a row. If it follows a required token, it becomes that token's value.
fn push_argument<'a>(row: &mut Vec<Argument<'a>>, argument: Argument<'a>) {
    match row.last_mut() {
        Some(last) if last.token.is_some() && !last.is_optional => last.push_value(argument),
        _ => row.push(argument),
    }
}

impl<'a> Argument<'a> {
    fn new(shape: Shape<'a>) -> Argument<'a> {
        Argument { token: None, shape, is_optional: false, is_multiple: false, repeats_token: false }
    }

    fn repeat(&mut self) {
        self.is_multiple = true;
        self.repeats_token = self.is_optional && self.token.is_some();
    }

    fn group(mut row: Vec<Argument<'a>>) -> Argument<'a> {
        if row.len() == 1 { row.remove(0) } else { Argument::new(Shape::Block(row)) }
    }

    /// Adds a value after the argument's token.
    fn push_value(&mut self, value: Argument<'a>) {
        self.shape = match std::mem::replace(&mut self.shape, Shape::Token) {
            Shape::Token => value.shape,
            Shape::Block(mut values) => {
                values.push(value);
                Shape::Block(values)
            }
            first => Shape::Block(vec![Argument::new(first), value]),
        };
    }

    /// Returns the argument's name. As in Redis, a group's name joins those of its parts.
    fn name(&self) -> String {
        match &self.shape {
            Shape::Token => self.token.unwrap_or_default().to_ascii_lowercase(),
            Shape::Value(name) => (*name).to_owned(),
            Shape::OneOf(parts) | Shape::Block(parts) => parts.iter().map(Argument::name).collect::<Vec<_>>().join("_"),
        }
    }

    fn kind(&self) -> &'static str {
        match &self.shape {
            Shape::Token => "pure-token",
            Shape::OneOf(_) => "oneof",
            Shape::Block(_) => "block",
            Shape::Value(name) => {
                TYPES.iter().find(|(_, names)| names.contains(name)).map_or("string", |(kind, _)| *kind)
            }
        }
    }

    fn parts(&self) -> &[Argument<'a>] {
        match &self.shape {
            Shape::OneOf(parts) | Shape::Block(parts) => parts,
            Shape::Token | Shape::Value(_) => &[],
        }
    }
}

/// Value types by argument name. All other values are strings.
const TYPES: &[(&str, &[&str])] = &[
    ("key", &["key", "key1", "key2", "destkey", "newkey", "source", "destination"]),
    (
        "integer",
        &[
            "bit",
            "client-id",
            "count",
            "cursor",
            "db",
            "decrement",
            "destination-db",
            "end",
            "frequency",
            "increment",
            "index",
            "index1",
            "index2",
            "len",
            "limit",
            "milliseconds",
            "numids",
            "numkeys",
            "numreplicas",
            "offset",
            "protover",
            "seconds",
            "slot",
            "start",
            "timeout",
            "ttl",
        ],
    ),
    ("double", &["number", "score"]),
    ("pattern", &["pattern"]),
    ("unix-time", &["unix-time-seconds", "unix-time-milliseconds"]),
];

/// Writes arguments in the format of `COMMAND DOCS`. `keys` yields the index of the key specification for each key.
pub(super) fn write_docs(reply: &mut Reply<'_>, arguments: &[Argument<'_>], keys: &mut impl Iterator<Item = usize>) {
    reply.array(arguments.len());
    for argument in arguments {
        let (kind, parts) = (argument.kind(), argument.parts());
        let flags = [
            (argument.is_optional, "optional"),
            (argument.is_multiple, "multiple"),
            (argument.repeats_token, "multiple_token"),
        ];
        let flags: Vec<_> = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect();
        let key = if kind == "key" { keys.next() } else { None };
        let has = [key.is_some(), argument.token.is_some(), !flags.is_empty(), !parts.is_empty()];
        reply.map(2 + has.into_iter().filter(|has| *has).count());
        let mut text = |field: &str, value: &str| {
            reply.bulk(field.as_bytes());
            reply.bulk(value.as_bytes());
        };
        text("name", &argument.name());
        text("type", kind);
        if let Some(token) = argument.token {
            text("token", token);
        }
        if let Some(key) = key {
            reply.bulk(b"key_spec_index");
            reply.integer(key as i64);
        }
        if !flags.is_empty() {
            reply.bulk(b"flags");
            reply.set(flags.len());
            flags.iter().for_each(|flag| reply.simple(flag));
        }
        if !parts.is_empty() {
            reply.bulk(b"arguments");
            write_docs(reply, parts, keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Argument, Shape, parse};
    use crate::command::lookup::all_commands;

    /// Renders parsed arguments: `=` follows a token, `?` marks optional, `+` repeated, and `!` repeated with the
    /// token.
    fn describe(arguments: &[Argument<'_>]) -> String {
        let one = |argument: &Argument<'_>| {
            let token = argument.token.map_or_else(String::new, |token| format!("{token}="));
            let shape = match &argument.shape {
                Shape::Token => String::new(),
                Shape::Value(name) => format!("{name}:{}", argument.kind()),
                Shape::OneOf(parts) => format!("one{{{}}}", describe(parts)),
                Shape::Block(parts) => format!("all{{{}}}", describe(parts)),
            };
            let marks = [(argument.is_optional, "?"), (argument.is_multiple, "+"), (argument.repeats_token, "!")];
            let marks: String = marks.into_iter().filter(|(is_set, _)| *is_set).map(|(_, mark)| mark).collect();
            format!("{token}{shape}{marks}")
        };
        arguments.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn syntax_parses_into_expected_tree() {
        for (syntax, expected) in [
            ("", ""),
            ("key value", "key:key value:string"),
            ("ON | OFF", "one{ON= OFF=}"),
            ("key ...", "key:key+"),
            ("[section ...]", "section:string?+"),
            ("(key value) ...", "all{key:key value:string}+"),
            ("[EX seconds | KEEPTTL] [GET]", "one{EX=seconds:integer KEEPTTL=}? GET=?"),
            ("[bit [start [BYTE | BIT]]]", "all{bit:integer all{start:integer one{BYTE= BIT=}?}?}?"),
            ("[AUTH username password]", "AUTH=all{username:string password:string}?"),
            ("[ID client-id ...]", "ID=client-id:integer?+"),
            ("[GET encoding offset] ...", "GET=all{encoding:string offset:integer}?+!"),
            (
                "[OVERFLOW (WRAP | SAT)] (SET a b | c) ...",
                "OVERFLOW=one{WRAP= SAT=}? one{SET=all{a:string b:string} c:string}+",
            ),
        ] {
            assert_eq!(describe(&parse(syntax)), expected, "{syntax}");
        }
    }

    /// Returns the minimum number of arguments, and whether more are allowed.
    fn count(argument: &Argument<'_>) -> (usize, bool) {
        let parts: Vec<_> = argument.parts().iter().map(count).collect();
        let (least, more) = match &argument.shape {
            Shape::Token => (0, false),
            Shape::Value(_) => (1, false),
            Shape::Block(_) => (parts.iter().map(|part| part.0).sum(), parts.iter().any(|part| part.1)),
            Shape::OneOf(_) => {
                let least = parts.iter().map(|part| part.0).min().unwrap_or(0);
                (least, parts.iter().any(|part| part.1 || part.0 != least))
            }
        };
        let least = if argument.is_optional { 0 } else { least + usize::from(argument.token.is_some()) };
        (least, more || argument.is_optional || argument.is_multiple)
    }

    #[test]
    fn every_syntax_matches_its_arity() {
        for (container, command) in all_commands().filter(|(_, command)| command.subcommands.is_empty()) {
            let counts: Vec<_> = parse(command.syntax).iter().map(count).collect();
            let least = 1 + usize::from(container.is_some()) + counts.iter().map(|count| count.0).sum::<usize>();
            let more = counts.iter().any(|count| count.1);
            // QUIT accepts and ignores arguments. NEXT, KILL and PLAN require at least one of their options.
            let fits = command.accepts(least) && !command.accepts(least - 1) && command.accepts(least + 1) == more;
            assert!(
                fits || ["quit", "next", "kill", "plan"].contains(&command.name),
                "{container:?} {} {}",
                command.name,
                command.syntax
            );
        }
    }
}

//! Fuzzes documents, paths and CBOR with coverage. An input is a document, a path and a value, each on its own line.

#![no_main]
#![expect(clippy::disallowed_types, reason = "the macro of libfuzzer-sys can write an input to a file")]

use annulus_json::{Budget, Condition, Error, Indentation, Path, Value, clear, delete, from_cbor, merge, parse, set};

const MAX_BYTES: usize = 1 << 16;

/// Far below a command's limit, so that many inputs reach it, and none takes long.
fn budget() -> Budget {
    Budget::new(1 << 18)
}

fn assert_canonical(text: &[u8]) {
    assert_eq!(parse(text, &Budget::new(usize::MAX)).as_deref(), Ok(text));
}

fn edit(document: Value<'_>, path: &Path, new: Value<'_>) -> Result<(), Error> {
    let matches = path.select(document, &budget())?;
    for found in matches.iter().take(8) {
        assert_canonical(found.value.text());
    }
    let mut results = vec![
        merge(document, path, new, MAX_BYTES, &budget()),
        clear(document, matches.clone(), &budget()).map(|(_, text)| text),
    ];
    if !path.is_root() {
        results.push(set(document, path, new, Condition::Always, MAX_BYTES, &budget()));
        results.push(delete(document, matches, &budget()).map(|(_, text)| text));
    }
    for text in results.into_iter().flatten().flatten() {
        assert_canonical(&text);
    }
    Ok(())
}

fn run(input: &[u8]) -> Result<(), Error> {
    if let Ok(text) = from_cbor(input, MAX_BYTES) {
        assert_canonical(&text);
    }
    let mut lines = input.splitn(3, |byte| *byte == b'\n');
    let mut next_line = || lines.next().unwrap_or(b"1");
    let document = parse(next_line(), &budget());
    let path = Path::parse(next_line(), &budget());
    let document = document?;
    assert_canonical(&document);
    let indentation = Indentation { indent: b"\t", newline: b"\n", space: b" " };
    let indented = indentation.apply(&document, MAX_BYTES, &budget())?;
    assert_eq!(parse(&indented, &budget())?, document);
    edit(Value::new(&document), &path?, Value::new(&parse(next_line(), &budget())?))
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| drop(run(input)));

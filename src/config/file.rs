//! Parses the configuration file: flat TOML with one line per setting and no tables.

use std::path::Path;

use annulus_env::Disk;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::error::{Error, Origin};
use crate::settings::Settings;
use crate::value::Kind;
use crate::{table, text_file};

/// The maximum size of a configuration file.
const MAX_BYTES: u64 = 1 << 20;

/// Applies the settings in the file at `path`.
pub(super) fn read(settings: &mut Settings, disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    apply(settings, &text_file::read(disk, path, MAX_BYTES)?, path)
}

/// Applies the settings in `text`, which was read from `path`.
pub(super) fn apply(settings: &mut Settings, text: &str, path: &Path) -> Result<(), Error> {
    let origin = |offset: usize| {
        let before = text.as_bytes().get(..offset).unwrap_or(text.as_bytes());
        Origin::File { path: path.to_owned(), line: 1 + before.iter().filter(|byte| **byte == b'\n').count() }
    };
    let document = DeTable::parse(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        Error::Syntax { place: origin(offset), what: error.message().replace('\n', "; ") }
    })?;
    // The document is sorted by name. Sort by position, so that errors are reported in line order.
    let mut lines: Vec<_> = document.get_ref().iter().collect();
    lines.sort_by_key(|(name, _)| name.span().start);
    for (name, value) in lines {
        let (name, origin) = (name.get_ref().as_ref(), origin(name.span().start));
        match value_text(value) {
            Some(text) => settings.set(name, &text, origin)?,
            None => return Err(unsupported_value(name, value, origin)),
        }
    }
    Ok(())
}

/// Converts a TOML value to the text that a flag or variable would contain.
fn value_text(value: &Spanned<DeValue<'_>>) -> Option<String> {
    match value.get_ref() {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().trim_start_matches('+').to_owned()),
        DeValue::Boolean(on) => Some(on.to_string()),
        _ => None,
    }
}

fn unsupported_value(name: &str, value: &Spanned<DeValue<'_>>, origin: Origin) -> Error {
    match table::find(name) {
        Some((_, spec)) => {
            let value = match value.get_ref() {
                DeValue::Table(_) => "a table",
                DeValue::Array(_) => "an array",
                _ => "a value of this type",
            };
            let allowed = if spec.kind == Kind::Text { "a quoted string".into() } else { spec.kind.to_string() };
            Error::Value { place: origin, name: spec.name, value: value.to_owned(), allowed }
        }
        None => Error::Unknown { place: origin, name: name.to_owned(), suggestion: table::suggestion(name) },
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::apply;
    use crate::settings::Settings;

    fn check(text: &str, expected: &str) {
        let mut settings = Settings::new();
        let applied = apply(&mut settings, text, Path::new("a.toml"));
        let shown = applied.map_or_else(|error| error.to_string(), |()| settings.listen().to_string());
        assert_eq!(shown, expected, "{text}");
    }

    #[test]
    fn file_applies_and_errors_name_their_line() {
        check("# no\nlisten = \"127.0.0.1:7000\"\nmax-clients = 5\nallow-open = true\n", "127.0.0.1:7000");
        check(
            "max-clients = 5\n\nlisten = \"here\"",
            "a.toml:3: `listen` cannot be \"here\"; allowed: IP:PORT or localhost:PORT, or several separated by \
             commas",
        );
        check(
            "listne = 5",
            "a.toml:1: there is no setting `listne` (did you mean `listen`?); `annulus config --print` shows all",
        );
        check("[server]\nlisten = 5", "a.toml:1: there is no setting `server`; `annulus config --print` shows all");
        check(
            "\nmax-clients = [1]",
            "a.toml:2: `max-clients` cannot be \"an array\"; allowed: a whole number from 1 to 1000000",
        );
        check("max-clients = 0", "a.toml:1: `max-clients` cannot be \"0\"; allowed: a whole number from 1 to 1000000");
    }

    #[test]
    fn syntax_error_names_its_line() {
        let error_of =
            |text| apply(&mut Settings::new(), text, Path::new("a.toml")).expect_err("it is no TOML").to_string();
        assert!(error_of("a = 1\nlisten 5\n").starts_with("a.toml:2: "), "{}", error_of("a = 1\nlisten 5\n"));
        assert!(error_of("listen = \"x\"\nlisten = \"y\"\n").starts_with("a.toml:2: duplicate key"));
    }
}

//! The ACL file: one line `user NAME RULE ...` per user.
//!
//! Invariant: an error never quotes a word that might be a password.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use annulus_env::{Disk, OpenMode};

use crate::command::acl::rules::{RuleContext, RuleError, RulesError, check_name, words};
use crate::command::acl::users::{Descriptions, restore_categories};

const MAX_FILE_BYTES: u64 = 4 << 20;
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Why an ACL file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AclFileError {
    /// It cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// A line is invalid.
    #[error("{}:{line}: {what}", path.display())]
    Line { path: PathBuf, line: usize, what: String },
}

/// Reads and checks all users of a file.
pub(super) fn read(disk: &dyn Disk, path: &Path, context: RuleContext) -> Result<Descriptions, AclFileError> {
    let text = read_bytes(disk, path).map_err(|source| AclFileError::Io { path: path.to_owned(), source })?;
    parse(&text, context).map_err(|(line, what)| AclFileError::Line { path: path.to_owned(), line, what })
}

fn read_bytes(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let bytes = file.len()?;
    if bytes > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("the file is too large: {bytes} bytes, limit {MAX_FILE_BYTES}")));
    }
    // A pipe also reports length zero, and would be taken for a file without users.
    if bytes == 0 && !file.read_at(&mut [0], 0).is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof) {
        return Err(io::Error::other("not a regular file"));
    }
    let mut text = vec![0; bytes as usize];
    file.read_at(&mut text, 0)?;
    Ok(text)
}

/// Returns the users, or the number of the first invalid line and the reason.
fn parse(text: &[u8], context: RuleContext) -> Result<Descriptions, (usize, String)> {
    let mut users = Descriptions::new();
    let text = text.strip_prefix(UTF8_BOM).unwrap_or(text);
    // Old Mac files end their lines with a carriage return alone.
    let line_end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    for (line, number) in text.split(|byte| *byte == line_end).zip(1..) {
        if line.contains(&0) {
            return Err((number, "the file has zero bytes, as UTF-16 does; save it as UTF-8".to_owned()));
        }
        let (name, rules) = match words(line).collect::<Vec<_>>().as_slice() {
            [] | [[b'#', ..], ..] => continue,
            [b"user", name, rules @ ..] => (*name, rules.to_vec()),
            _ => return Err((number, "a line must start with `user` and a name".to_owned())),
        };
        check_name(name).map_err(|what| (number, what.to_owned()))?;
        let user = context.apply(context.new_user(name), &rules).map_err(|error| (number, explain(&error, &rules)))?;
        // Release 0.4.0 saves the stored names.
        if users.insert(name.to_vec(), restore_categories(&user.description())).is_some() {
            return Err((number, format!("duplicate user '{}'", name.escape_ascii())));
        }
    }
    Ok(users)
}

fn explain(error: &RulesError, rules: &[&[u8]]) -> String {
    match error {
        RulesError::Rule(rule, error @ RuleError::Unknown) if !rule.starts_with(b"(") => {
            format!("'{}': {error}", rule.escape_ascii())
        }
        RulesError::Rule(rule, error) => {
            let position = rules.iter().position(|word| Some(*word) == words(rule).next()).unwrap_or_default();
            format!("rule {} after the name: {error}", position + 1)
        }
        RulesError::Unmatched(_) => "a selector has no closing parenthesis".to_owned(),
        RulesError::TooLarge => RulesError::TOO_LARGE.to_owned(),
    }
}

/// Replaces the file atomically. `unique` keeps the temporary files of concurrent writers apart.
pub(super) fn write(disk: &dyn Disk, path: &Path, users: &Descriptions, unique: u64) -> Result<(), AclFileError> {
    let text: Vec<u8> =
        users.iter().flat_map(|(name, rules)| [b"user ", &name[..], b" ", rules, b"\n"].concat()).collect();
    // Follow a symbolic link instead of replacing it.
    let target = disk.resolve(path).unwrap_or_else(|_| path.to_owned());
    let temporary = target.with_added_extension(format!("{unique:016x}.tmp"));
    let replace = || {
        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        file.write_at(&text, 0)?;
        file.sync()?;
        disk.rename(&temporary, &target)?;
        disk.sync_dir(target.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    };
    replace().map_err(|source| {
        // It may not have been created.
        drop(disk.remove(&temporary));
        AclFileError::Io { path: path.to_owned(), source }
    })
}

#[cfg(test)]
mod tests {
    use super::parse;
    use crate::command::acl::rules::RuleContext;

    #[test]
    fn files_are_read_as_editors_save_them() {
        let plain = parse(b"user a on >x\nuser b (+get ~k)\n", RuleContext::default()).expect("a valid file");
        assert_eq!(plain.len(), 2);
        let variants: [&[u8]; 3] = [
            b"\xef\xbb\xbfuser a on >x\r\nuser b (+get ~k)",
            b"# comment\n\n  user\ta  on >x \nuser b ( +get ~k )\n\n",
            b"user a on >x\ruser b (+get ~k)\r",
        ];
        variants.iter().for_each(|text| assert_eq!(parse(text, RuleContext::default()).as_ref(), Ok(&plain)));
    }

    #[test]
    fn stored_names_of_categories_are_read_as_categories() {
        let read = |text: &[u8]| parse(text, RuleContext::default()).expect("a valid file");
        assert_eq!(read(b"user a +@all -category.json"), read(b"user a +@all -@json"));
    }

    #[test]
    fn errors_name_the_line_but_no_password() {
        let cases: [(&[u8], usize, &str); 7] = [
            (b"user a\nuser b on hunter2", 2, "rule 2 after the name: Syntax error"),
            (b"user a <hunter2", 1, "does not exist"),
            (b"user a (>hunter2", 1, "no closing parenthesis"),
            (b"hunter2", 1, "must start with `user`"),
            (b"user a +gett", 1, "'+gett': Unknown command"),
            (b"user a\n\nuser a", 3, "duplicate user 'a'"),
            (b"\xff\xfeu\0s\0", 1, "UTF-16"),
        ];
        for (text, line, part) in cases {
            let (found, what) = parse(text, RuleContext::default()).expect_err("an invalid file");
            assert!(found == line && what.contains(part) && !what.contains("hunter2"), "{found}: {what}");
        }
    }
}

//! Finds the commit that the binary is built from.
//!
//! The macro runs whenever the binary is compiled, which any change of the code causes. It does not watch `.git`, so a commit
//! alone causes no rebuild, and the binary keeps naming the commit whose code it has.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Names the commit where the source has no `.git`, as in a container build. Nodes reject unknown `ANNULUS_` variables.
const VARIABLE: &str = "SOURCE_COMMIT";
/// `git archive` writes the commit into this file.
const ARCHIVED: &str = include_str!("archived.txt");
const DIGITS: usize = 12;
const MODIFIED: &str = "-modified";

/// Expands to the package's version and commit, such as `"0.3.0 (0123456789ab)"`.
///
/// The commit comes from `SOURCE_COMMIT`, a source archive or the git checkout, in that order. It ends in `-modified` if the
/// checkout's source differs from it.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let root = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let code = match commit(&std::env::var(VARIABLE).unwrap_or_default(), ARCHIVED, &root) {
        // The compiler reports the variables that a crate reads to Cargo, which then watches them.
        Ok(commit) => format!(
            r#"{{ const _: Option<&str> = option_env!({VARIABLE:?});
            concat!(env!("CARGO_PKG_VERSION"), " (", {commit:?}, ")") }}"#
        ),
        Err(message) => format!("compile_error!({message:?})"),
    };
    code.parse().expect("the generated code is valid")
}

fn commit(given: &str, archived: &str, root: &Path) -> Result<String, String> {
    if !given.is_empty() {
        return abbreviate(given).ok_or_else(|| format!("{VARIABLE} is {given:?}; expected the hash of a commit"));
    }
    Ok(abbreviate(archived).or_else(|| checked_out(root)).unwrap_or_else(|| "unknown commit".to_owned()))
}

fn abbreviate(hash: &str) -> Option<String> {
    let hash = hash.trim();
    let is_hash = hash.len() >= 7 && hash.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_hash.then(|| hash.chars().take(DIGITS).collect())
}

fn checked_out(root: &Path) -> Option<String> {
    let hash = abbreviate(&git(root, &["rev-parse", "HEAD"])?)?;
    let changes = git(root, &["status", "--porcelain", "--untracked-files=no", "src", "Cargo.toml", "Cargo.lock"])?;
    Some(if changes.is_empty() { hash } else { hash + MODIFIED })
}

/// Returns the output of a git command that succeeds. A repository that merely contains `root` is someone else's.
fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.current_dir(root).args(["--git-dir=.git", "--work-tree=.", "--no-optional-locks"]).args(arguments);
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::commit;

    const HASH: &str = "0123456789abcdef0123456789abcdef01234567";

    #[test]
    fn variable_wins_over_archive_and_must_be_a_hash() {
        let nowhere = Path::new("/nonexistent");
        assert_eq!(commit("7fd1cce", HASH, nowhere).as_deref(), Ok("7fd1cce"));
        assert_eq!(commit("", &format!("{HASH}\r\n"), nowhere).as_deref(), Ok("0123456789ab"));
        assert_eq!(commit("", "$Format:%H$\n", nowhere).as_deref(), Ok("unknown commit"));
        assert!(commit("main", HASH, nowhere).is_err_and(|message| message.contains("SOURCE_COMMIT is \"main\"")));
    }
}

//! Loads secrets, which are given as settings or in separate files that do not show up in the process list.
//!
//! Invariant: a secret is used byte for byte as given, or the start fails. The trailing newline that editors and `echo`
//! add is not part of it.

use std::cmp::Ordering;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use annulus_env::Disk;

use crate::error::{Error, Origin};
use crate::settings::Settings;
use crate::text_file;

/// The secret settings, each with the setting that names its file.
const FILES: [(&str, &str); 3] = [("requirepass", "requirepass-file"), CURRENT, PREVIOUS];
const CURRENT: (&str, &str) = ("cluster-secret", "cluster-secret-file");
const PREVIOUS: (&str, &str) = ("cluster-secret-previous", "cluster-secret-previous-file");

/// The maximum size of a secret file, which is the most that a client may send before authenticating.
const MAX_BYTES: u64 = 16 << 10;

/// The minimum length of a new cluster's secret, in characters.
const MIN_SECRET_CHARS: usize = 16;

/// Reads the secrets from their files, unless the secret itself was given with higher precedence.
pub(super) fn read(settings: &mut Settings, disk: &dyn Disk) -> Result<(), Error> {
    for (secret, file) in FILES {
        if settings.text(file).is_empty() {
            continue;
        }
        let is_given = !settings.text(secret).is_empty();
        match settings.place(file).precedence().cmp(&settings.place(secret).precedence()) {
            Ordering::Equal if is_given => {
                return Err(settings.conflict(file, format!("conflicts with {secret}: set only one of them")));
            }
            Ordering::Less => {
                if !is_given {
                    let (empty, origin) = (settings.place(secret), settings.place(file));
                    let warning = format!("{empty}: `{secret}` is empty and overrides the value from {origin}");
                    settings.add_warning(warning);
                }
            }
            Ordering::Equal | Ordering::Greater => read_file(settings, disk, (secret, file))?,
        }
    }
    if settings.text(CURRENT.0).is_empty() && !settings.text(PREVIOUS.0).is_empty() {
        return Err(settings.conflict(PREVIOUS.0, "set cluster-secret too"));
    }
    Ok(())
}

/// Sets `secret` to the contents of the file that the setting `file` names.
fn read_file(settings: &mut Settings, disk: &dyn Disk, (secret, file): (&str, &str)) -> Result<(), Error> {
    let path = PathBuf::from(settings.text(file));
    let text = if secret == PREVIOUS.0 { optional_secret_in(disk, &path)? } else { secret_in(disk, &path)? };
    settings.set(secret, &text, Origin::File { path, line: 1 })
}

/// Like [`secret_in`], but a file that is empty or missing gives an empty text.
fn optional_secret_in(disk: &dyn Disk, path: &Path) -> Result<String, Error> {
    match text_file::read(disk, path, MAX_BYTES) {
        Err(Error::File { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => Ok(read?.trim_end_matches(['\r', '\n']).to_owned()),
    }
}

/// Reads the secret in the file at `path`.
///
/// # Errors
/// Fails if the file is unreadable, not UTF-8, or empty.
pub fn secret_in(disk: &dyn Disk, path: &Path) -> Result<String, Error> {
    let text = text_file::read(disk, path, MAX_BYTES)?;
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.is_empty() {
        let origin = Origin::File { path: path.to_owned(), line: 1 };
        return Err(Error::Syntax { place: origin, what: "the secret file is empty".to_owned() });
    }
    Ok(secret.to_owned())
}

/// Returns a warning if the `secret` from the file at `path` has whitespace around it, which an editor does not show.
pub fn whitespace_warning(path: &Path, secret: &str) -> Option<String> {
    let what = "the secret begins or ends with whitespace, which counts as part of it";
    (secret.trim() != secret).then(|| format!("{}: {what}", path.display()))
}

/// Whether the setting `name` is a secret.
pub(super) fn is_secret(name: &str) -> bool {
    FILES.iter().any(|(secret, _)| *secret == name)
}

impl Settings {
    /// Returns the files that secrets were read from, including the configuration file.
    pub(super) fn secret_files(&self) -> Vec<&Path> {
        let secrets = FILES.iter().filter(|(secret, _)| !self.text(secret).is_empty());
        let mut files: Vec<&Path> = secrets.filter_map(|(secret, _)| self.place(secret).file()).collect();
        files.dedup();
        files
    }

    /// Returns the [`whitespace_warning`] of each secret that was read from its own file.
    #[doc(hidden)]
    pub fn whitespace_warnings(&self) -> Vec<String> {
        let warning = |(secret, file): (&str, &str)| {
            let path = self.place(secret).file().filter(|path| *path == Path::new(self.text(file)))?;
            whitespace_warning(path, self.text(secret))
        };
        FILES.into_iter().filter_map(warning).collect()
    }

    /// Returns these settings with the current contents of the files that the cluster secrets were read from.
    #[doc(hidden)]
    pub fn with_reread_cluster_secrets(&self, disk: &dyn Disk) -> Result<Settings, Error> {
        let mut settings = self.clone();
        for (secret, file) in [CURRENT, PREVIOUS] {
            if self.place(secret).file() == Some(Path::new(self.text(file))) {
                read_file(&mut settings, disk, (secret, file))?;
            }
        }
        Ok(settings)
    }

    /// Checks that the secret is long enough for a new cluster. An attacker who has recorded a handshake can guess
    /// secrets offline.
    ///
    /// # Errors
    /// [`Error::Unfit`], with instructions for generating a secret.
    pub fn check_new_secret(&self) -> Result<(), Error> {
        if self.has_weak_secret() {
            let what = format!(
                "a new cluster needs a secret of at least {MIN_SECRET_CHARS} characters, or it could be guessed; \
                 generate one with: openssl rand -hex 32"
            );
            return Err(self.conflict("cluster-secret", what));
        }
        Ok(())
    }

    /// Returns whether the secret is too short for a new cluster. An existing cluster keeps working with it.
    #[must_use]
    pub fn has_weak_secret(&self) -> bool {
        (1..MIN_SECRET_CHARS).contains(&self.text("cluster-secret").chars().count())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_env::OpenMode;
    use annulus_env::sim::SimMachine;

    use crate::{Config, Sources};

    /// Checks the effective password and the warnings, or the error.
    fn check(file: &str, variables: &[(&str, &str)], flags: &[(&str, &str)], expected: Result<(&str, &[&str]), &str>) {
        let disk = SimMachine::new(1).env().disk;
        disk.make_dir(Path::new("/etc")).expect("a memory disk makes directories");
        for (path, text) in [("/etc/a.toml", file), ("/etc/secret", "of the file\n")] {
            let file = disk.open(Path::new(path), OpenMode::CreateNew).expect("a memory disk makes files");
            file.write_at(text.as_bytes(), 0).expect("a memory disk takes bytes");
        }
        let sources = Sources {
            file: Some("/etc/a.toml".into()),
            variables: variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            flags: flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        };
        match (Config::load(&sources, &*disk), expected) {
            (Ok(Config { settings, .. }), Ok((password, warnings))) => {
                assert_eq!((settings.text("requirepass"), settings.warnings().len()), (password, warnings.len()));
                assert!(
                    settings.warnings().iter().zip(warnings).all(|(message, part)| message.contains(part)),
                    "{settings:?}"
                );
            }
            (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{error}"),
            (found, expected) => panic!("{found:?} is not {expected:?}"),
        }
    }

    #[test]
    fn higher_precedence_secret_wins_and_empty_one_warns() {
        let (in_file, named) = ("requirepass = \"x\"", "requirepass-file = \"/etc/secret\"");
        let variable = |value| [("ANNULUS_REQUIREPASS", value)];
        check(in_file, &variable(""), &[], Ok(("", &["variable ANNULUS_REQUIREPASS: `requirepass` is empty"])));
        check(named, &variable(""), &[], Ok(("", &["overrides the value from /etc/a.toml:1"])));
        check(in_file, &variable("y"), &[], Ok(("y", &[])));
        check(named, &[], &[], Ok(("of the file", &[])));
        check(named, &variable("y"), &[], Ok(("y", &[])));
        check(in_file, &[("ANNULUS_REQUIREPASS_FILE", "/etc/secret")], &[], Ok(("of the file", &[])));
        check("", &variable(""), &[("requirepass-file", "/etc/secret")], Ok(("of the file", &[])));
        let twice = format!("{in_file}\n{named}");
        check(&twice, &[], &[], Err("/etc/a.toml:2: `requirepass-file`: conflicts with requirepass"));
        check("requirepass-file = \"/etc/none\"", &[], &[], Err("/etc/none"));
    }
}

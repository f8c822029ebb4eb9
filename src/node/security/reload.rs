//! Decides when changed files take effect.
//!
//! Files are replaced one at a time, and may be read half written. A change therefore counts only once two reads in a row agree, and
//! contents that cannot be used leave the old ones in effect. They are tried again at every read, because a certificate may become valid.

use annulus_frontend::status::ReloadStatus;

/// The state of one set of watched files with contents `T`.
pub(super) struct Reloader<T> {
    /// What the files hold, for messages.
    what: &'static str,
    in_use: T,
    last_read: Option<Result<T, String>>,
    status: ReloadStatus,
}

impl<T: PartialEq + Clone> Reloader<T> {
    pub(super) fn new(what: &'static str, in_use: T) -> Self {
        Reloader { what, in_use, last_read: None, status: ReloadStatus::default() }
    }

    pub(super) fn is_in_use(&self, contents: &T) -> bool {
        self.in_use == *contents
    }

    pub(super) fn status(&self) -> ReloadStatus {
        self.status.clone()
    }

    /// Returns why the files on disk are not in use, if they are not.
    pub(super) fn warning(&self) -> Option<String> {
        let error = self.status.error.as_ref()?;
        Some(format!("cannot reload the {}, so the old ones stay in use: {error}", self.what))
    }

    /// Takes the result of reading the files, and calls `apply` if it is new and stable.
    pub(super) fn observe(&mut self, read: Result<T, String>, apply: impl FnOnce(&T) -> Result<(), String>) {
        if read.as_ref() == Ok(&self.in_use) {
            (self.last_read, self.status.error) = (None, None);
        } else if self.last_read.as_ref() != Some(&read) {
            self.last_read = Some(read);
        } else {
            match read.and_then(|contents| apply(&contents).map(|()| contents)) {
                Ok(contents) => self.set_in_use(contents),
                Err(error) if self.status.error.as_ref() == Some(&error) => {}
                Err(error) => {
                    self.status.failures += 1;
                    self.status.error = Some(error);
                }
            }
        }
    }

    /// Records that `contents` have taken effect.
    pub(super) fn set_in_use(&mut self, contents: T) {
        tracing::info!("reloaded the {}", self.what);
        (self.in_use, self.last_read, self.status.error) = (contents, None, None);
        self.status.reloads += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::Reloader;

    #[test]
    fn only_stable_and_valid_contents_take_effect() {
        let mut reloader = Reloader::new("files", "old");
        let mut observe = |contents: &'static str| {
            reloader
                .observe(Ok(contents), |contents| if *contents == "bad" { Err("it is bad".into()) } else { Ok(()) });
            (reloader.in_use, reloader.status.failures, reloader.warning().is_some())
        };
        assert_eq!(["half", "bad", "new"].map(&mut observe), [("old", 0, false); 3]);
        assert_eq!(observe("new"), ("new", 0, false));
        assert_eq!(["bad"; 3].map(&mut observe), [("new", 0, false), ("new", 1, true), ("new", 1, true)]);
        assert_eq!(observe("new"), ("new", 1, false));
    }
}

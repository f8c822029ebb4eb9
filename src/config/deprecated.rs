//! Released names of items that have since been renamed, so that existing programs still compile.

use crate::{Config, Settings};

#[doc(hidden)]
impl Settings {
    #[deprecated(note = "renamed to `warnings`")]
    pub fn remarks(&self) -> &[String] {
        self.warnings()
    }
}

#[doc(hidden)]
impl Config {
    #[deprecated(note = "renamed to `log_warnings`")]
    pub fn tell_remarks(&self) {
        self.log_warnings();
    }
}

//! Settings that are given under Redis's names, in a file, a variable or a flag.

use annulus_frontend::command::{RedisSetting, START_CACHE_MODE};

use crate::error::{Error, Origin};
use crate::settings::Settings;
use crate::table;

/// Returns the names of Redis's settings that are accepted, or refused with a reason, beside those in
/// [`SPECS`](crate::SPECS).
#[must_use]
pub fn redis_names() -> Vec<&'static str> {
    RedisSetting::names()
}

impl Settings {
    /// Like [`Settings::set`], for a name that is not in the table.
    pub(super) fn set_redis_name(&mut self, name: &str, text: &str, place: Origin) -> Result<(), Error> {
        let known = RedisSetting::names().into_iter().find(|known| *known == name);
        let Some((name, setting)) = known.zip(RedisSetting::parse(name, text)) else {
            return Err(Error::Unknown { place, name: name.to_owned(), suggestion: table::suggestion(name) });
        };
        match setting {
            RedisSetting::Alias(setting, text) => return self.set(setting, &text, place),
            RedisSetting::Kept(name, value) => self.keep(name, value),
            RedisSetting::MaxMemory(false) => {}
            RedisSetting::MaxMemory(true) => self.add_warning(format!(
                "{place}: `maxmemory` has no effect, because data is on disk; to evict keys, use {START_CACHE_MODE}"
            )),
            RedisSetting::Invalid(what) => return Err(Error::Unfit { place, name, what }),
            RedisSetting::Refused(reason) => {
                return Err(Error::Unfit {
                    place,
                    name,
                    what: format!("this Redis setting is not supported: {reason}"),
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::redis_names;
    use crate::table::SPECS;

    #[test]
    fn every_name_has_one_meaning() {
        let mut names = redis_names();
        names.extend(SPECS.iter().map(|spec| spec.name));
        names.sort_unstable();
        assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
    }
}

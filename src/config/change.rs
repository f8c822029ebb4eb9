//! Changes settings at run time, atomically: all requested changes apply, or none.

use annulus_frontend::command::{EventClasses, RedisSetting};

use crate::error::Error;
use crate::settings::Settings;
use crate::table::{self, Change};
use crate::value::{Kind, ValueError};

/// The reason why a change of settings is refused.
#[derive(Debug)]
pub enum ChangeError {
    /// There is no such setting.
    Unknown,
    /// The setting can be changed only by a restart.
    AtStart,
    /// The value is not allowed.
    Value(ValueError),
    /// The value conflicts with other settings.
    Unfit(String),
}

impl Settings {
    /// Returns a copy of these settings with `changes` (name, value) applied in order.
    ///
    /// # Errors
    /// Returns the name of the first change that cannot be made, and the reason.
    pub fn changed(&self, changes: &[(&str, &str)]) -> Result<Settings, (String, ChangeError)> {
        let mut changed = self.clone();
        for &(name, text) in changes {
            let refused = |why| (name.to_owned(), why);
            let Some((index, spec)) = table::find(name) else {
                let Some(RedisSetting::Kept(name, value)) = RedisSetting::parse(name, text) else {
                    return Err(refused(ChangeError::Unknown));
                };
                changed.keep(name, value);
                continue;
            };
            if spec.change == Change::AtStart {
                return Err(refused(ChangeError::AtStart));
            }
            // Client classes that are not named keep their current limits.
            let text = match spec.kind {
                Kind::OutputLimits => format!("{} {text}", changed.output_limits(name)),
                _ if name == "notify-keyspace-events" => {
                    EventClasses::parse(text).map_or_else(|| text.to_owned(), |classes| classes.to_string())
                }
                _ => text.to_owned(),
            };
            let value = spec.kind.parse(&text).map_err(|error| refused(ChangeError::Value(error)))?;
            changed.replace(index, value);
        }
        match changed.check() {
            Ok(()) => Ok(changed),
            Err(Error::Unfit { name, what, .. }) => Err((name.to_owned(), ChangeError::Unfit(what))),
            Err(other) => Err((String::new(), ChangeError::Unfit(other.to_string()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ChangeError;
    use crate::error::Origin;
    use crate::settings::Settings;

    #[test]
    fn changes_apply_atomically() {
        let settings = Settings::new();
        let changed = settings.changed(&[("max-clients", "5"), ("timeout", "7")]).expect("both are allowed");
        assert_eq!((changed.number("max-clients"), changed.number("timeout")), (5, 7));
        let refused = |changes: &[(&str, &str)]| settings.changed(changes).expect_err("one is not allowed");
        assert!(
            matches!(refused(&[("timeout", "7"), ("nothing", "1")]), (name, ChangeError::Unknown) if name == "nothing")
        );
        assert!(matches!(refused(&[("data", "x")]), (_, ChangeError::AtStart)));
        assert!(matches!(refused(&[("timeout", "x")]), (_, ChangeError::Value(_))));
        let limits = "client-output-buffer-limit";
        let once = settings.changed(&[(limits, "normal 5 0 0")]).expect("a class");
        let twice = once.changed(&[(limits, "pubsub 7 0 0")]).expect("another one");
        assert_eq!((twice.output_limits(limits).normal[0], twice.output_limits(limits).pubsub[0]), (5, 7));
    }

    #[test]
    fn exposed_listener_keeps_its_password() {
        let mut settings = Settings::new();
        settings.set("listen", "0.0.0.0:7000", Origin::Default).expect("an address");
        settings.set("requirepass", "secret", Origin::Default).expect("a password");
        let refused = settings.changed(&[("requirepass", "")]).expect_err("it would be open");
        assert!(matches!(refused, (name, ChangeError::Unfit(_)) if name == "requirepass"));
    }
}

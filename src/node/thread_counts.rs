//! Raises the default numbers of threads on a machine with many cores.

use crate::config::{Config, Origin};

/// Each setting, its threads per core, and the most that its default grows to.
const GROWING: &[(&str, f64, u64)] = &[("read-threads", 2.0, 64)];

/// Returns `config` with defaults for this node's share of `cores`.
pub(super) fn fit(config: &Config, cores: f64) -> Config {
    let mut fitted = config.clone();
    let settings = &mut fitted.settings;
    let share = cores / settings.count("nodes-per-machine") as f64;
    for &(name, per_core, max) in GROWING {
        let threads = ((share * per_core) as u64).min(max);
        if *settings.place(name) == Origin::Default && threads > settings.count(name) {
            // Cannot fail: the value lies between the default and the maximum.
            let _ = settings.set(name, &threads.to_string(), Origin::Default);
        }
    }
    fitted
}

#[cfg(test)]
mod tests {
    use super::fit;
    use crate::config::{Config, Origin, Settings};

    fn threads(name: &str, cores: f64, set: &[(&str, &str)]) -> u64 {
        let mut settings = Settings::new();
        set.iter().for_each(|(name, text)| settings.set(name, text, Origin::Flag((*name).to_owned())).unwrap());
        fit(&Config { settings, file: None }, cores).settings.count(name)
    }

    #[test]
    fn read_threads_grow_with_the_share_of_cores() {
        assert_eq!([0.5, 2.0, 20.0, 200.0].map(|cores| threads("read-threads", cores, &[])), [6, 6, 40, 64]);
        assert_eq!(threads("read-threads", 20.0, &[("nodes-per-machine", "4")]), 10);
        assert_eq!(threads("read-threads", 20.0, &[("read-threads", "6")]), 6);
    }
}

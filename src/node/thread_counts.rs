//! Raises the default numbers of threads on a machine with many cores.

use annulus_config::{Config, Origin};

const MB: u64 = 1 << 20;
/// Each setting, its threads per core, the memory that each thread requires, and the most that its default grows to. A
/// thread at work holds whole blocks, which are as large as the largest value.
const GROWING: &[(&str, f64, u64, u64)] =
    &[("read-threads", 2.0, 128 * MB, 64), ("compaction-threads", 0.25, 1024 * MB, 4)];

/// Returns `config` with defaults for this node's share of `cores` and of `memory_bytes`, if that is known.
pub(super) fn fit(config: &Config, cores: f64, memory_bytes: Option<u64>) -> Config {
    let mut fitted = config.clone();
    let settings = &mut fitted.settings;
    let nodes = settings.count("nodes-per-machine");
    let (cores, memory_bytes) = (cores / nodes as f64, memory_bytes.unwrap_or(u64::MAX) / nodes);
    for &(name, per_core, thread_bytes, max) in GROWING {
        let threads = ((cores * per_core) as u64).min(memory_bytes / thread_bytes).min(max);
        if *settings.place(name) == Origin::Default && threads > settings.count(name) {
            // Cannot fail: the value lies between the default and the maximum.
            let _ = settings.set(name, &threads.to_string(), Origin::Default);
        }
    }
    fitted
}

#[cfg(test)]
mod tests {
    use annulus_config::{Config, Origin, Settings};

    use super::fit;

    fn threads(name: &str, cores: f64, set: &[(&str, &str)]) -> u64 {
        let mut settings = Settings::new();
        set.iter().for_each(|(name, text)| settings.set(name, text, Origin::Flag((*name).to_owned())).unwrap());
        fit(&Config { settings, file: None }, cores, None).settings.count(name)
    }

    #[test]
    fn threads_grow_with_the_share_of_cores() {
        assert_eq!([0.5, 2.0, 20.0, 200.0].map(|cores| threads("read-threads", cores, &[])), [6, 6, 40, 64]);
        assert_eq!([2.0, 8.0, 200.0].map(|cores| threads("compaction-threads", cores, &[])), [1, 2, 4]);
        assert_eq!(threads("read-threads", 20.0, &[("nodes-per-machine", "4")]), 10);
        assert_eq!(threads("read-threads", 20.0, &[("read-threads", "6")]), 6);
    }

    #[test]
    fn memory_limits_the_threads() {
        let config = Config { settings: Settings::new(), file: None };
        for (megabytes, wanted) in [(512_u64, [6, 1]), (2048, [16, 2]), (8192, [64, 4])] {
            let settings = fit(&config, 32.0, Some(megabytes << 20)).settings;
            assert_eq!(["read-threads", "compaction-threads"].map(|name| settings.count(name)), wanted);
        }
    }
}

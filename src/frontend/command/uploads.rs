//! The arguments that may be uploads: the values that commands on a single key store as a string or in a hash.

use annulus_base::types::Args;

use crate::command::arguments::is_word;

/// Whether the argument after `begun`, the first ones of a request, may be an upload.
pub(crate) fn may_upload_next(begun: Args<'_>) -> bool {
    let index = begun.count();
    let is_value_of_pairs = |first: usize| index > first && (index - first) % 2 == 1;
    let first_field = || (2..index).find(|at| is_word(begun.get(*at), "FIELDS")).map(|at| at + 2);
    is_string_next(begun)
        || is_any(begun, &["HSET", "HMSET", "HSETNX"]) && is_value_of_pairs(2)
        || is_any(begun, &["HSETEX"]) && first_field().is_some_and(is_value_of_pairs)
}

/// Whether that argument is a string that may be an upload.
pub(crate) fn is_string_next(begun: Args<'_>) -> bool {
    is_any(begun, &["SET", "SETNX", "GETSET"]) && begun.count() == 2
        || is_any(begun, &["SETEX", "PSETEX"]) && begun.count() == 3
}

fn is_any(begun: Args<'_>, names: &[&str]) -> bool {
    names.iter().any(|name| is_word(begun.get(0), name))
}

#[cfg(test)]
mod tests {
    use super::may_upload_next;
    use crate::command::OwnedArgs;

    #[test]
    fn only_stored_values_are_uploads() {
        let is_upload = |line: &str| may_upload_next(line.split(' ').map(str::as_bytes).collect::<OwnedArgs>().args());
        for begun in ["set k", "GETSET k", "SETEX k 9", "HSET k f", "HSET k f v g", "HSETEX k EX 9 fields 2 f v FIELDS"]
        {
            assert!(is_upload(begun), "{begun}");
        }
        for begun in
            ["SET", "SET k v IFEQ", "SETEX k", "HSET k", "HSET k f v", "HSETEX k EX", "HSETEX k FIELDS 1", "RPUSH k"]
        {
            assert!(!is_upload(begun), "{begun}");
        }
    }
}

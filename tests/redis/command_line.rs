//! Tests of the command line: help, settings and error messages.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use crate::server::Server;

/// Runs the program and returns its exit code and its combined standard error and output.
pub(crate) fn annulus(arguments: &[&str]) -> (Option<i32>, String) {
    run(arguments, &[])
}

fn run(arguments: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String) {
    run_with(arguments, variables.iter().map(|(name, value)| (*name, OsStr::new(*value))))
}

fn run_with<'a>(arguments: &[&str], variables: impl Iterator<Item = (&'a str, &'a OsStr)>) -> (Option<i32>, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
    command.args(arguments).current_dir(directory.path()).envs(variables);
    let output = command.output().expect("the program was built");
    let text = [output.stderr, output.stdout].concat();
    (output.status.code(), String::from_utf8(text).expect("it speaks UTF-8"))
}

#[track_caller]
fn check(arguments: &[&str], variables: &[(&str, &str)], expected: &str) {
    let (code, text) = run(arguments, variables);
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains(expected), "{text}");
}

#[test]
fn setting_errors_name_their_source() {
    check(&["serve"], &[], "the data directory annulus-data is empty: pass --found");
    check(
        &["serve", "--durability", "fast"],
        &[],
        "flag --durability: `durability` cannot be \"fast\"; allowed: one of",
    );
    check(&["serve"], &[("ANNULUS_WEIGHT", "heavy")], "variable ANNULUS_WEIGHT: `weight` cannot be \"heavy\"");
    check(
        &["serve"],
        &[("ANNULUS_WIEGHT", "1")],
        "variable ANNULUS_WIEGHT: there is no setting `wieght` (did you mean `weight`?)",
    );
    check(&["serve", "--config", "none.toml"], &[], "none.toml: ");
    check(&["serve", "--found", "3", "--join", "127.0.0.1:1"], &[], "`join`: cannot both bootstrap and join");
    check(&["serve", "--found", "3", "--peer-listen", "10.0.0.1:1"], &[], "`cluster-secret`: other machines can reach");
    check(&["serve", "--join", "somewhere"], &[], "`join` cannot be \"somewhere\"; allowed: HOST:PORT, or several");
    check(&["serve", "--listen", "0.0.0.0:6379"], &[], "no password is set: set requirepass");
    check(&["serve", "--autoscale", "on"], &[], "`autoscale`: set autoscale-max too");
    check(&["local", "--scale", "9..3"], &[], "expected a range of node counts, up to 9, such as 3..9");
    check(&["serve", "--wieght", "1"], &[], "a similar argument exists: '--weight'");
    check(&[], &[], "annulus serve --found");
}

#[test]
fn password_file_flag_overrides_the_environment() {
    let server = Server::with(&["--requirepass", "secret"]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "secret\n").expect("it can be written");
    let (at, path) = (format!("127.0.0.1:{}", server.port()), file.path().display().to_string());
    let (code, text) = run(&["status", "--at", &at, "--requirepass-file", &path], &[("ANNULUS_REQUIREPASS", "other")]);
    assert_eq!(code, Some(0), "{text}");
}

#[test]
fn config_file_error_names_its_line() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("annulus.toml");
    std::fs::write(&path, "# mine\nmax-clients = 5\nreactors = \"many\"\n").expect("a new file");
    let path = path.to_str().expect("a short path");
    let expected = format!("{path}:3: `reactors` cannot be \"many\"; allowed: a whole number from 0 to 1024");
    check(&["serve", "--config", path], &[], &expected);
    check(&["serve"], &[("ANNULUS_CONFIG", path)], &expected);
}

#[test]
fn non_utf8_secret_is_an_error() {
    let odd = OsStr::from_bytes(b"p\xe4ssword");
    for variable in ["ANNULUS_REQUIREPASS", "ANNULUS_CLUSTER_SECRET", "ANNULUS_DATA"] {
        let (code, text) = run_with(&["serve", "--found"], std::iter::once((variable, odd)));
        assert!(
            code == Some(2) && text.contains(&format!("variable {variable}: the value is not valid UTF-8")),
            "{text}"
        );
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("annulus.toml");
    std::fs::write(&path, b"# mine\nrequirepass = \"p\xe4ssword\"\n").expect("a new file");
    let path = path.to_str().expect("a short path");
    check(&["serve", "--found", "--config", path], &[], &format!("{path}:2: invalid UTF-8"));
    let server = Server::start();
    let mut client = server.connect();
    let refused = client.call(&[b"CONFIG", b"SET", b"requirepass", b"p\xe4ssword"]);
    assert!(refused.starts_with(b"-ERR CONFIG SET failed") && refused.ends_with(b"must be UTF-8\r\n"), "{refused:?}");
    server.connect().check(&[("GET a", "$-1\r\n")]);
}

#[test]
fn secrets_are_read_from_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("password");
    std::fs::write(&path, "p\u{e4}ss word\r\n").expect("a new file");
    let path = path.to_str().expect("a short path");
    let server = Server::with(&["--requirepass-file", path]);
    let mut client = server.connect();
    client.check(&[("GET a", "-NOAUTH Authentication required.\r\n")]);
    assert_eq!(client.call(&[b"AUTH", "p\u{e4}ss word".as_bytes()]), b"+OK\r\n");
    assert!(server.log().contains("other users of this machine can read the secret"), "{}", server.log());
    let at = format!("127.0.0.1:{}", server.port());
    assert_eq!(annulus(&["status", "--at", &at, "--requirepass-file", path]).0, Some(0));
    let both = ["serve", "--found", "--requirepass-file", path, "--requirepass", "x"];
    check(&both, &[], "conflicts with requirepass");
    std::fs::write(path, "\n").expect("a file");
    check(&["serve", "--found", "--requirepass-file", path], &[], "the secret file is empty");
    for flag in ["--requirepass-file", "--config"] {
        let piped = format!(
            "printf 'requirepass = \"x\"' | {} serve --found {flag} /dev/stdin 2>&1",
            env!("CARGO_BIN_EXE_annulus")
        );
        let output = Command::new("sh").args(["-c", &piped]).current_dir(directory.path()).output().expect("a shell");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.contains("/dev/stdin:1: not a regular file"), "{text}");
    }
}

#[test]
fn whitespace_around_a_secret_is_kept_with_a_warning() {
    const WARNING: &str = "the secret begins or ends with whitespace";
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a short path");
    std::fs::write(path, "hunter2 \n").expect("it can be written");
    let server = Server::with(&["--requirepass-file", path]);
    server.wait_until_it_logs(&format!("{path}: {WARNING}"));
    assert_eq!(server.connect().call(&[b"AUTH", b"hunter2 "]), b"+OK\r\n");
    let at = format!("127.0.0.1:{}", server.port());
    for (contents, expected_code, warns) in [("hunter2 \n", 0, true), ("\thunter2", 1, true), ("hunter2\r\n", 1, false)]
    {
        std::fs::write(path, contents).expect("it can be written");
        let (code, text) = annulus(&["import", "--finish", "--at", &at, "--pass-file", path]);
        assert_eq!((code, text.contains(WARNING)), (Some(expected_code), warns), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}

#[test]
fn short_secret_is_refused_only_for_a_new_cluster() {
    check(&["serve", "--found", "--cluster-secret", "short"], &[], "generate one with: openssl rand -hex 32");
    let mut server = Server::start();
    server.signal(rustix::process::Signal::TERM);
    server.wait_until_it_ends();
    server.start_again(&["--cluster-secret", "short"]);
    assert!(server.log().contains("short enough to be guessed"), "{}", server.log());
}

#[test]
fn every_setting_is_printed_and_explained() {
    let (code, text) = annulus(&["config", "--print"]);
    assert_eq!(code, Some(0));
    assert!(
        text.contains("\nlisten = \"localhost:6379\"\n") && text.contains("\n# max-pair-bytes = \"16448KB\"\n"),
        "{text}"
    );
    let (code, help) = annulus(&["serve", "--help"]);
    assert_eq!(code, Some(0));
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        let name = line.split(' ').next().unwrap_or_default();
        assert!(help.contains(&format!("--{name} ")), "{name}: {help}");
    }
    let (code, version) = annulus(&["--version"]);
    assert!(code == Some(0) && version.starts_with(concat!("annulus ", env!("CARGO_PKG_VERSION"), " (")), "{version}");
}

#[test]
fn unauthenticated_status_names_the_password_flag() {
    let server = Server::with(&["--requirepass", "secret"]);
    let at = format!("127.0.0.1:{}", server.port());
    let (code, text) = annulus(&["status", "--at", &at]);
    assert!(code == Some(1) && text.contains("NOAUTH") && text.contains("--requirepass"), "{text}");
    assert_eq!(annulus(&["status", "--at", &at, "--requirepass", "secret"]).0, Some(0));
}

#[test]
fn status_reports_the_impact_of_losing_each_data_centre() {
    let mut east = Server::begin(&["--found", "3", "--dc", "east"]);
    let join = format!("127.0.0.1:{}", east.peer_port());
    let _others = ["east", "west"].map(|dc| Server::begin(&["--join", &join, "--dc", dc]));
    east.wait_until_it_answers();
    let at = format!("127.0.0.1:{}", east.port());
    let (_, text) = annulus(&["status", "--at", &at]);
    let expected = "if a data centre is lost:\n  \
                    east: QUORUM fails for 1024 of 1024 partitions, 1 of 3 voters left; \
                    if it never returns: annulus recover\n  \
                    west: QUORUM stays available, 2 of 3 voters left; if it never returns: RING REMOVE DC west\n";
    assert!(text.contains(expected), "{text}");
    let (_, json) = annulus(&["status", "--at", &at, "--json"]);
    assert!(json.contains("\"remedy\": \"RING REMOVE DC west\""), "{json}");
}

#[test]
fn reactor_nap_is_accepted_with_a_warning() {
    let server = Server::with(&["--reactor-nap", "50"]);
    server.wait_until_it_logs("reactor-nap no longer has any effect");
    assert_eq!(server.connect().call(&[b"PING"]), b"+PONG\r\n");
}

#[test]
fn printed_settings_mean_the_same_as_the_defaults() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("annulus.toml");
    let (_, printed) = annulus(&["config", "--print"]);
    std::fs::write(&file, &printed).expect("a new file");
    let inherited = "--dc west --zone rack7 --weight 50 --replicas 2 --partitions 2048 --placement spread";
    let mut server = Server::with(&inherited.split(' ').collect::<Vec<_>>());
    let mut restart = |flags: &[&str]| {
        server.signal(rustix::process::Signal::TERM);
        server.wait_until_it_ends();
        server.start_again(flags);
        let warnings = server.log().lines().filter(|line| line.contains("WARN")).count();
        (server.connect().line("CONFIG GET *"), warnings)
    };
    assert_eq!(restart(&["--config", file.to_str().expect("a short path")]), restart(&[]));
    // Whether these differ from their printed values depends on the machine.
    for name in ["memtable-bytes", "cache-bytes", "read-threads", "compaction-threads", "nodes-per-machine"] {
        assert!(printed.contains(&format!("\n# {name} = ")), "{name}: {printed}");
    }
}

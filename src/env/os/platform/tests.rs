//! Runs the same tests on each implementation that this system has.

#![expect(clippy::disallowed_methods, reason = "these tests are about the real machine")]

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::process::parent_id;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

const CHILD_VARIABLE: &str = "ANNULUS_TEST_WATCHES_PARENT";

/// Runs the calling test again as the child of a shell, and then lets the shell exit.
async fn check_parent_watch(module: &str, watch: fn(u32) -> io::Result<()>) {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        let mut terminate = signal(SignalKind::terminate()).unwrap();
        watch(parent_id()).unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(300), terminate.recv()).await.is_err());
        println!("watching");
        tokio::time::timeout(Duration::from_secs(60), terminate.recv()).await.unwrap();
        return println!("terminated");
    }
    let test = format!("{}::exit_of_the_parent_sends_sigterm", module.split_once("::").unwrap().1);
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#""$0" --exact "$1" --nocapture & exec >&-; read line"#]);
    shell.arg(std::env::current_exe().unwrap()).arg(test).env(CHILD_VARIABLE, "1");
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(shell.stdout.take().unwrap());
    let is_watching = output.by_ref().lines().any(|line| line.unwrap().ends_with("watching"));
    // This closes the shell's input.
    shell.wait().unwrap();
    let rest = io::read_to_string(output).unwrap();
    assert!(is_watching && rest.contains("terminated"), "{rest}");
}

macro_rules! platform_tests {
    ($name:ident) => {
        mod $name {
            use std::io::ErrorKind;
            use std::num::NonZeroU64;
            use std::os::unix::fs::FileExt as _;
            use std::sync::atomic::AtomicBool;
            use std::time::Duration;

            use rustix::io::Errno;

            use crate::os::platform::tests::check_parent_watch;
            use crate::os::platform::$name as platform;
            use crate::{Advice, syscall};

            #[test]
            fn preallocation_and_hints_keep_the_data() {
                let file = tempfile::tempfile().unwrap();
                file.write_all_at(b"data", 0).unwrap();
                for bytes in [2, 9000] {
                    let reserved = syscall::reserve(|| Ok(platform::preallocate(&file, bytes)?));
                    let length = file.metadata().unwrap().len();
                    match reserved {
                        Ok(()) => assert_eq!(length, bytes.max(4)),
                        Err(error) => assert_eq!((error.kind(), length), (ErrorKind::Unsupported, 4)),
                    }
                }
                platform::write_back(&file, 0, NonZeroU64::MIN).unwrap();
                for advice in [Advice::WillNeed, Advice::DontNeed] {
                    platform::advise(&file, 0, NonZeroU64::MIN, advice).unwrap();
                    let mut bytes = [0; 3];
                    let read = |rest: &mut [u8], offset| platform::read_without_waiting(&file, rest, offset);
                    if !syscall::read_if_cached(&mut bytes, 1, &AtomicBool::new(false), read) {
                        file.read_exact_at(&mut bytes, 1).unwrap();
                    }
                    assert_eq!(&bytes, b"ata");
                }
            }

            #[test]
            fn direct_read_is_right_or_refused_and_no_page_lies_beyond_the_end() {
                let file = tempfile::tempfile().unwrap();
                file.write_all_at(b"data", 4094).unwrap();
                let mut bytes = [0; 3];
                assert!(!platform::read_direct(&file, &mut bytes, 4095) || &bytes == b"ata");
                assert!(!platform::read_direct(&file, &mut bytes, 4096));
                assert!(!platform::is_cached(&file, 4094, 1 << 20));
            }

            #[test]
            fn rename_moves_a_file_once() {
                let temp = tempfile::tempdir().unwrap();
                let [from, to] = ["from", "to"].map(|name| temp.path().join(name));
                std::fs::write(&from, "data").unwrap();
                platform::rename(&from, &to).unwrap();
                assert_eq!(platform::rename(&from, &to).unwrap_err().kind(), ErrorKind::NotFound);
                assert_eq!(std::fs::read(&to).unwrap(), b"data");
            }

            #[test]
            fn clocks_advance_within_one_boot() {
                let boot = platform::boot();
                let start_secs = platform::up_secs();
                let start_ns = platform::monotonic_ns();
                std::thread::sleep(Duration::from_millis(1010));
                assert!((1..100).contains(&((platform::monotonic_ns() - start_ns) / 1_000_000_000)));
                assert!((1..100).contains(&(platform::up_secs() - start_secs)));
                assert!(boot != 0 && boot == platform::boot());
            }

            #[test]
            fn cpu_time_is_counted_per_thread() {
                const BUSY: Duration = Duration::from_millis(100);
                let busy = platform::thread_id();
                let deadline = platform::up_secs() + 60;
                while platform::thread_cpu_time(busy) < BUSY {
                    assert!(platform::up_secs() < deadline);
                }
                let read = move || [platform::thread_id(), busy].map(platform::thread_cpu_time);
                let [idle_time, busy_time] = std::thread::spawn(read).join().unwrap();
                assert!(idle_time < BUSY && busy_time >= BUSY, "{idle_time:?} {busy_time:?}");
                // User and system time may each be rounded down to a tick.
                let usage = platform::usage();
                assert!(platform::process_cpu_time().min(usage.cpu_user + usage.cpu_system) > BUSY / 2);
            }

            #[test]
            fn socket_with_a_limit_for_unsent_bytes_still_sends() {
                let new = || socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
                let (socket, listener) = (new(), new());
                listener.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
                listener.listen(1).unwrap();
                platform::limit_unsent_bytes(&socket, 1);
                socket.connect(&listener.local_addr().unwrap()).unwrap();
                assert_eq!(socket.send(b"longer than the limit").unwrap(), 21);
            }

            #[test]
            fn usage_lies_within_the_limits() {
                platform::refuse_huge_pages();
                let files: Vec<_> = (0..40).map(|_| tempfile::tempfile().unwrap()).collect();
                let usage = platform::usage();
                let memory = platform::memory_limit().unwrap().bytes();
                assert!([1 << 20, usage.resident_bytes, usage.resident_peak_bytes, memory].is_sorted(), "{usage:?}");
                let max_files = platform::max_open_files().unwrap_or(u64::MAX);
                assert!((files.len() as u64..max_files).contains(&usage.open_files), "{usage:?}");
                assert!(platform::cores() > 0.0);
            }

            #[test]
            fn lack_of_descriptors_is_not_a_connection_error() {
                assert!(!platform::ACCEPT_ERRORS.contains(&Errno::MFILE));
            }

            #[test]
            fn low_priority_affects_one_thread() {
                let before = platform::has_low_priority();
                let lower = || {
                    platform::lower_thread_priority();
                    platform::has_low_priority()
                };
                assert!(std::thread::spawn(lower).join().unwrap());
                assert_eq!(platform::has_low_priority(), before);
            }

            #[test]
            fn mapping_keeps_its_bytes_whether_or_not_it_grows() {
                const OLD: usize = 1 << 20;
                const NEW: usize = 8 << 20;
                let access = libc::PROT_READ | libc::PROT_WRITE;
                // SAFETY: the test owns the mapping, and stays within its current length.
                unsafe {
                    let old = libc::mmap(std::ptr::null_mut(), OLD, access, libc::MAP_PRIVATE | libc::MAP_ANON, -1, 0);
                    assert_ne!(old, libc::MAP_FAILED);
                    let old = old.cast::<u8>();
                    old.write(7);
                    let (mapping, length) = platform::remap(old, OLD, NEW).map_or((old, OLD), |new| (new, NEW));
                    assert_eq!([mapping.read(), mapping.add(length - 1).read()], [7, 0]);
                    assert_eq!(libc::munmap(mapping.cast(), length), 0);
                }
            }

            #[tokio::test]
            async fn exit_of_the_parent_sends_sigterm() {
                check_parent_watch(module_path!(), platform::watch_parent).await;
            }
        }
    };
}

#[cfg(target_os = "linux")]
platform_tests!(linux);
platform_tests!(portable);

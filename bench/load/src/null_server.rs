//! A server without work: it answers whatever one read brings with a null, and neither looks at it nor keeps it. So it only serves
//! clients without a pipeline, and the rate that they get from it is their own limit.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::num::NonZero;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::retry_on_intr;

use crate::protocol::Outcome;

const NULL: &[u8] = b"$-1\r\n";
/// Maximum number of events per epoll call.
const EVENTS: usize = 1024;

/// Listens on 127.0.0.1. With a `nap`, it lets requests gather for so long before it sleeps.
pub fn run(port: u16, nap: Duration) -> Outcome<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    // With the default timer slack, each sleep would be 50 us longer.
    rustix::thread::set_current_timer_slack(NonZero::new(1000))?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let accepting = watch(&poll, &listener)?;
    let (mut streams, mut events, mut request) = (HashMap::new(), Vec::with_capacity(EVENTS), [0; 16 << 10]);
    loop {
        wait(&poll, &mut events, nap)?;
        let numbers = || events.iter().map(|event| event.data.u64());
        // As in Redis, all requests are read before any is answered.
        for number in numbers() {
            let mut is_open = |mut stream: &TcpStream| stream.read(&mut request).is_ok_and(|bytes| bytes > 0);
            if streams.get(&number).is_some_and(|stream| !is_open(stream)) {
                streams.remove(&number);
            }
        }
        for mut stream in numbers().filter_map(|number| streams.get(&number)) {
            // The next read detects a closed connection.
            drop(stream.write_all(NULL));
        }
        if numbers().any(|number| number == accepting) {
            let (stream, _) = listener.accept()?;
            stream.set_nodelay(true)?;
            streams.insert(watch(&poll, &stream)?, stream);
        }
    }
}

/// Registers `socket` with `poll` for read events. Returns the token that identifies it.
fn watch(poll: &OwnedFd, socket: &(impl AsFd + AsRawFd)) -> io::Result<u64> {
    let number = socket.as_raw_fd() as u64;
    epoll::add(poll, socket, epoll::EventData::new_u64(number), epoll::EventFlags::IN)?;
    Ok(number)
}

/// Waits for `events`. If none are ready immediately, sleeps for `nap` first.
fn wait(poll: &OwnedFd, events: &mut Vec<epoll::Event>, nap: Duration) -> io::Result<()> {
    events.clear();
    if !nap.is_zero() && epoll::wait(poll, spare_capacity(events), Some(&Timespec::default()))? == 0 {
        std::thread::sleep(nap);
    }
    if events.is_empty() {
        retry_on_intr(|| epoll::wait(poll, spare_capacity(events), None))?;
    }
    Ok(())
}

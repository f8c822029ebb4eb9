//! A TCP proxy that delays all bytes, as a network between machines does.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::protocol::Outcome;

/// The delay in each direction.
static DELAY_US: AtomicU64 = AtomicU64::new(0);

/// Copies one direction of a connection until its end.
fn forward(mut from: &TcpStream, mut to: &TcpStream) -> Outcome<()> {
    let mut buffer = vec![0; 1 << 18];
    let mut in_transit = VecDeque::<(Instant, Vec<u8>)>::new();
    loop {
        let timeout = in_transit.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        let timeout = timeout.map(Timespec::try_from).transpose()?;
        if poll(&mut [PollFd::new(from, PollFlags::IN)], timeout.as_ref())? > 0 {
            let length = from.read(&mut buffer)?;
            if length == 0 {
                break;
            }
            let due = Instant::now() + Duration::from_micros(DELAY_US.load(Ordering::Relaxed));
            in_transit.push_back((due, buffer[..length].to_vec()));
        }
        while let Some((_, bytes)) = in_transit.pop_front_if(|(due, _)| *due <= Instant::now()) {
            to.write_all(&bytes)?;
        }
    }
    for (due, bytes) in in_transit {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        to.write_all(&bytes)?;
    }
    Ok(())
}

fn relay(client: &TcpStream, target: u16) -> io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", target))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::scope(|scope| {
        for (from, to) in [(client, &server), (&server, client)] {
            scope.spawn(move || {
                // The other end learns of a failure from the shutdown.
                let _ = forward(from, to);
                to.shutdown(Shutdown::Write)
            });
        }
    });
    Ok(())
}

/// Serves each `PORT:TARGET` until standard input ends. Each line of that sets the delay.
pub fn run(routes: &[&str]) -> Outcome<()> {
    for route in routes {
        let (port, target) = route.split_once(':').ok_or("a route has the form PORT:TARGET")?;
        let listener = TcpListener::bind(("127.0.0.1", port.parse::<u16>()?))?;
        let target = target.parse()?;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                thread::spawn(move || relay(&client, target));
            }
        });
    }
    for line in io::stdin().lines() {
        DELAY_US.store(line?.parse()?, Ordering::Relaxed);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::atomic::Ordering;
    use std::time::{Duration, Instant};

    use super::{DELAY_US, forward};

    fn connected_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let client = TcpStream::connect(listener.local_addr().expect("bound")).expect("listening");
        (client, listener.accept().expect("connected").0)
    }

    #[test]
    fn bytes_sent_before_a_close_arrive_after_the_delay() {
        DELAY_US.store(20_000, Ordering::Relaxed);
        let (mut sender, from) = connected_pair();
        let (to, mut receiver) = connected_pair();
        let start = Instant::now();
        sender.write_all(b"PING").expect("open");
        drop(sender);
        std::thread::spawn(move || forward(&from, &to).expect("both are open"));
        let mut received = [0; 4];
        receiver.read_exact(&mut received).expect("forwarded");
        assert!(start.elapsed() >= Duration::from_millis(20));
        assert_eq!(&received, b"PING");
    }
}

//! A protocol-independent client connection that sends a batch and waits for its replies.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::etcd::Etcd;
use crate::resp::Resp;

pub type Outcome<T> = Result<T, Box<dyn Error>>;

/// Timeout for connecting and sending.
const PATIENCE: Duration = Duration::from_secs(2);
/// Size of the read buffer.
const READ_BYTES: usize = 64 << 10;

/// The wire protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Resp,
    /// RESP, with `WAIT 1 0` at the end of each batch of writes.
    RespWait,
    Etcd,
}

impl Protocol {
    pub fn named(name: &str) -> Outcome<Protocol> {
        match name {
            "resp" => Ok(Protocol::Resp),
            "resp-wait" => Ok(Protocol::RespWait),
            "etcd" => Ok(Protocol::Etcd),
            _ => Err(format!("no protocol is called {name}").into()),
        }
    }

    fn dialect(self) -> Box<dyn Dialect> {
        match self {
            Protocol::Resp => Box::new(Resp::new(false)),
            Protocol::RespWait => Box::new(Resp::new(true)),
            Protocol::Etcd => Box::new(Etcd::default()),
        }
    }
}

/// One request of a batch.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    Set(&'a [u8], &'a [u8]),
    Get(&'a [u8]),
    /// Increments a counter.
    Count(&'a [u8]),
    /// Deletes the key if it has this value.
    Unlock(&'a [u8], &'a [u8]),
}

/// Encodes requests and delimits replies. Each connection has its own instance.
pub trait Dialect {
    /// Appends the connection preamble.
    fn begin(&mut self, out: &mut Vec<u8>);
    /// Appends a batch of requests.
    fn ask(&mut self, requests: &[Request<'_>], out: &mut Vec<u8>);
    /// Consumes replies from `input` and appends any required responses to `out`. Returns whether the whole batch has
    /// been answered. An error reply is returned as an error.
    fn take(&mut self, input: &mut Vec<u8>, out: &mut Vec<u8>) -> Outcome<bool>;
}

/// A client connection.
pub struct Client {
    pub stream: TcpStream,
    dialect: Box<dyn Dialect>,
    out: Vec<u8>,
    input: Vec<u8>,
    buffer: Vec<u8>,
}

impl Client {
    pub fn connect(protocol: Protocol, port: u16) -> Outcome<Client> {
        let stream = TcpStream::connect_timeout(&SocketAddr::from(([127, 0, 0, 1], port)), PATIENCE)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let mut dialect = protocol.dialect();
        let mut out = Vec::new();
        dialect.begin(&mut out);
        Ok(Client { stream, dialect, out, input: Vec::new(), buffer: vec![0; READ_BYTES] })
    }

    /// Sends a batch. Batches are small, so the socket accepts them without blocking.
    pub fn send(&mut self, requests: &[Request<'_>]) -> Outcome<()> {
        self.dialect.ask(requests, &mut self.out);
        self.flush()
    }

    /// Reads the available data; call it when the socket is readable. Returns whether the batch has been answered.
    pub fn receive(&mut self) -> Outcome<bool> {
        match self.stream.read(&mut self.buffer)? {
            0 => return Err("the server closed a connection".into()),
            count => self.input.extend_from_slice(&self.buffer[..count]),
        }
        let is_answered = self.dialect.take(&mut self.input, &mut self.out)?;
        // Once the batch is answered, pending output can wait for the next batch.
        if !is_answered && !self.out.is_empty() {
            self.flush()?;
        }
        Ok(is_answered)
    }

    fn flush(&mut self) -> Outcome<()> {
        self.stream.write_all(&self.out)?;
        self.out.clear();
        Ok(())
    }
}

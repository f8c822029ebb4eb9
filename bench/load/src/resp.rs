//! The RESP codec. It can append WAIT to batches of writes that must also reach a replica.

use std::io::Write;

use crate::protocol::{Dialect, Outcome, Request};

/// The SHA-1 of the lock release script. The benchmark driver must load the script first.
const UNLOCK: &[u8] = b"cf0e94b2e9ffc7e04395cf88f7583fc309985910";

/// The RESP state of one connection.
pub struct Resp {
    waits: bool,
    /// Number of replies still outstanding for the batch.
    left: usize,
}

impl Resp {
    pub fn new(waits: bool) -> Resp {
        Resp { waits, left: 0 }
    }
}

impl Dialect for Resp {
    fn begin(&mut self, _: &mut Vec<u8>) {}

    fn ask(&mut self, requests: &[Request<'_>], out: &mut Vec<u8>) {
        let mut writes = false;
        for request in requests {
            match request {
                Request::Set(key, value) => {
                    writes = true;
                    command(out, &[b"SET", key, value]);
                }
                Request::Get(key) => command(out, &[b"GET", key]),
                Request::Count(key) => {
                    writes = true;
                    command(out, &[b"INCR", key]);
                }
                Request::Unlock(key, value) => {
                    writes = true;
                    command(out, &[b"EVALSHA", UNLOCK, b"1", key, value]);
                }
            }
        }
        self.left = requests.len();
        if self.waits && writes {
            command(out, &[b"WAIT", b"1", b"0"]);
            self.left += 1;
        }
    }

    fn take(&mut self, input: &mut Vec<u8>, _: &mut Vec<u8>) -> Outcome<bool> {
        let mut position = 0;
        while let Some(length) = reply_length(&input[position..])? {
            if input[position..].starts_with(b":0\r") {
                return Err("no replica has acknowledged a write, or a lock was not held".into());
            }
            position += length;
            self.left = self.left.checked_sub(1).ok_or("a reply that nobody asked for")?;
        }
        input.drain(..position);
        Ok(self.left == 0)
    }
}

fn command(out: &mut Vec<u8>, words: &[&[u8]]) {
    // Writing into a vector cannot fail.
    let _ = write!(out, "*{}\r\n", words.len());
    for word in words {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Returns the length of the first RESP2 value once it is complete. Fails on an error reply.
pub fn reply_length(bytes: &[u8]) -> Outcome<Option<usize>> {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let line = &bytes[..=end];
    // A null has the length -1.
    let count = || str::from_utf8(&line[1..]).ok()?.trim_end().parse::<usize>().ok();
    let mut length = line.len();
    match line[0] {
        b'+' | b':' => {}
        b'$' => length += count().map_or(0, |count| count + 2),
        b'*' => {
            for _ in 0..count().unwrap_or(0) {
                let Some(element) = reply_length(&bytes[length..])? else { return Ok(None) };
                length += element;
            }
        }
        _ => return Err(String::from_utf8_lossy(line).trim_end().into()),
    }
    Ok((bytes.len() >= length).then_some(length))
}

#[cfg(test)]
mod tests {
    use super::{Resp, reply_length};
    use crate::protocol::{Dialect, Request};

    #[test]
    fn batch_completes_with_its_last_reply() {
        let (mut resp, mut out) = (Resp::new(true), Vec::new());
        resp.ask(&[Request::Set(b"k", b"vv"), Request::Get(b"k")], &mut out);
        let wait = "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
        assert_eq!(
            out,
            format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nvv\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n{wait}").into_bytes()
        );
        let replies = b"+OK\r\n$2\r\nvv\r\n:2\r\n";
        let mut input = Vec::new();
        for (index, byte) in replies.iter().enumerate() {
            input.push(*byte);
            let is_answered = resp.take(&mut input, &mut out).expect("these are replies");
            assert_eq!(is_answered, index + 1 == replies.len(), "after byte {index}");
        }
        assert!(input.is_empty());
        assert!(resp.take(&mut b"+OK\r\n".to_vec(), &mut out).is_err(), "nobody has asked for it");
    }

    #[test]
    fn read_only_batch_sends_no_wait() {
        let (mut resp, mut out) = (Resp::new(true), Vec::new());
        resp.ask(&[Request::Get(b"k")], &mut out);
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
        assert!(resp.take(&mut b"$-1\r\n".to_vec(), &mut out).expect("a nil"));
    }

    #[test]
    fn unreplicated_write_is_an_error() {
        let (mut resp, mut out) = (Resp::new(true), Vec::new());
        resp.ask(&[Request::Set(b"k", b"v")], &mut out);
        assert!(resp.take(&mut b"+OK\r\n:0\r\n".to_vec(), &mut out).is_err());
    }

    #[test]
    fn reply_ends_with_its_last_element() {
        let array = b"*3\r\n$-1\r\n*1\r\n:0\r\n$1\r\n\n\r\n";
        assert!((0..array.len()).all(|cut| reply_length(&array[..cut]).is_ok_and(|length| length.is_none())));
        assert_eq!(reply_length(array).expect("an array"), Some(array.len()));
        assert!(reply_length(b"-ERR no\r\n").is_err());
        assert_eq!(reply_length(b":1\r\n").expect("one"), Some(4));
        assert_eq!(reply_length(b"$5\r\nhel").expect("not yet whole"), None);
    }
}

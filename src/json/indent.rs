//! Adds the white space that JSON.GET's options ask for.

use crate::budget::Budget;
use crate::error::Error;
use crate::value::string_len;

/// What is put between the parts of a value. The default is nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Indentation<'a> {
    /// Precedes a line, once for each level.
    pub indent: &'a [u8],
    /// Ends a line.
    pub newline: &'a [u8],
    /// Follows the colon of a member.
    pub space: &'a [u8],
}

impl Indentation<'_> {
    /// Returns compact `text` with the white space.
    ///
    /// # Errors
    /// Fails if the result would exceed `max_bytes`, or the budget is spent.
    pub fn apply(&self, mut text: &[u8], max_bytes: usize, budget: &Budget) -> Result<Vec<u8>, Error> {
        let mut out = Vec::with_capacity(text.len());
        let mut depth = 0_usize;
        while !text.is_empty() {
            let len = match text {
                [b'"', ..] => string_len(text),
                [b'[', b']', ..] | [b'{', b'}', ..] => 2,
                _ => 1,
            };
            let token;
            (token, text) = text.split_at(len);
            let before = out.len();
            match token {
                b"]" | b"}" => {
                    depth = depth.saturating_sub(1);
                    self.break_line(depth, max_bytes, &mut out)?;
                    out.extend_from_slice(token);
                }
                b"[" | b"{" | b"," => {
                    depth += usize::from(token != b",");
                    out.extend_from_slice(token);
                    self.break_line(depth, max_bytes, &mut out)?;
                }
                b":" => out.extend(token.iter().chain(self.space)),
                _ => out.extend_from_slice(token),
            }
            budget.charge(out.len() - before)?;
            if out.len() > max_bytes {
                return Err(Error::TooLarge(max_bytes));
            }
        }
        Ok(out)
    }

    fn break_line(&self, depth: usize, max_bytes: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        if depth.saturating_mul(self.indent.len()) > max_bytes {
            return Err(Error::TooLarge(max_bytes));
        }
        out.extend_from_slice(self.newline);
        if !self.indent.is_empty() {
            (0..depth).for_each(|_| out.extend_from_slice(self.indent));
        }
        Ok(())
    }
}

//! Numbers, and the arithmetic of JSON.NUMINCRBY and its variants.

use std::cmp::Ordering;

use crate::error::Error;

/// A number. An integer above `i64::MAX` keeps its digits in a document, but counts as a double.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// It has neither a fraction nor an exponent.
    Integer(i64),
    /// It is finite.
    Double(f64),
}

/// A calculation with two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// The sum.
    Add,
    /// The product.
    Multiply,
    /// The first to the power of the second.
    Power,
}

impl Number {
    pub(crate) fn read(text: &[u8]) -> Option<Number> {
        let text = str::from_utf8(text).ok()?;
        let double = || text.parse().ok().filter(|double: &f64| double.is_finite()).map(Number::Double);
        text.parse().ok().map(Number::Integer).or_else(double)
    }

    /// Appends the canonical text. A double has the fewest digits that identify it, and a fraction or an exponent.
    pub fn put(self, out: &mut Vec<u8>) {
        match self {
            Number::Integer(integer) => serde_json::to_writer(out, &integer).expect("a vector takes all bytes"),
            Number::Double(double) => out.extend_from_slice(ryu::Buffer::new().format(double).as_bytes()),
        }
    }

    /// Calculates `self operator other`. Two integers give an integer, unless an exponent is negative.
    ///
    /// # Errors
    /// [`Error::Overflow`] or [`Error::NotFinite`].
    pub fn apply(self, operator: Operator, other: Number) -> Result<Number, Error> {
        if let (Number::Integer(left), Number::Integer(right)) = (self, other)
            && (operator != Operator::Power || right >= 0)
        {
            let result = match operator {
                Operator::Add => left.checked_add(right),
                Operator::Multiply => left.checked_mul(right),
                Operator::Power => u32::try_from(right).ok().and_then(|exponent| left.checked_pow(exponent)),
            };
            return result.map(Number::Integer).ok_or(Error::Overflow);
        }
        let result = match operator {
            Operator::Add => self.to_double() + other.to_double(),
            Operator::Multiply => self.to_double() * other.to_double(),
            Operator::Power => self.to_double().powf(other.to_double()),
        };
        if result.is_finite() { Ok(Number::Double(result)) } else { Err(Error::NotFinite) }
    }

    pub(crate) fn compare(self, other: Number) -> Option<Ordering> {
        match (self, other) {
            (Number::Integer(left), Number::Integer(right)) => Some(left.cmp(&right)),
            _ => self.to_double().partial_cmp(&other.to_double()),
        }
    }

    pub(crate) fn to_double(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Double(double) => double,
        }
    }
}

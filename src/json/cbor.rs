//! Reads the CBOR (RFC 8949) in which Redis 8.8 saves a document. Arrays of numbers of one type are packed as in RFC 8746.
//!
//! Only what Redis writes is accepted: definite lengths, and packed numbers in little-endian order.

use crate::budget::Budget;
use crate::error::Error;
use crate::number::Number;
use crate::parse::{MAX_DEPTH, parse, quote};

/// Redis's own tag for an array of bfloat16.
const BFLOAT16_ARRAY: u64 = 0x1_0000;

/// Returns the canonical text of a document, if that takes at most `max_bytes`.
///
/// # Errors
/// [`Error::Syntax`], [`Error::TooDeep`], [`Error::TooLarge`] or [`Error::TooManySteps`].
pub fn from_cbor(cbor: &[u8], max_bytes: usize) -> Result<Vec<u8>, Error> {
    let mut decoder = Decoder { rest: cbor, out: Vec::new(), max_bytes };
    decoder.value(0)?;
    if !decoder.rest.is_empty() {
        return Err(malformed());
    }
    // This refuses names that are no strings, and removes duplicates.
    parse(&decoder.out, &Budget::new(Budget::limit_for(decoder.out.len())))
}

fn malformed() -> Error {
    Error::Syntax("malformed CBOR".to_owned())
}

struct Decoder<'a> {
    rest: &'a [u8],
    out: Vec<u8>,
    max_bytes: usize,
}

/// The start of an item.
struct Head {
    major_type: u8,
    /// How many bytes follow the first one.
    width: usize,
    argument: u64,
}

impl<'a> Decoder<'a> {
    fn take(&mut self, count: u64) -> Result<&'a [u8], Error> {
        let count = usize::try_from(count).map_err(|_| malformed())?;
        self.rest.split_off(..count).ok_or_else(malformed)
    }

    fn head(&mut self) -> Result<Head, Error> {
        let first = self.take(1)?[0];
        let major_type = first >> 5;
        match first & 0x1F {
            small @ ..24 => Ok(Head { major_type, width: 0, argument: small.into() }),
            size @ 24..28 => {
                let bytes = self.take(1 << (size - 24))?;
                let argument = bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
                Ok(Head { major_type, width: bytes.len(), argument })
            }
            _ => Err(malformed()),
        }
    }

    fn check_size(&self) -> Result<(), Error> {
        if self.out.len() <= self.max_bytes { Ok(()) } else { Err(Error::TooLarge(self.max_bytes)) }
    }

    fn value(&mut self, depth: usize) -> Result<(), Error> {
        let Head { major_type, width, argument } = self.head()?;
        match (major_type, width, argument) {
            (0, ..) => self.put_unsigned(argument),
            (1, ..) => Number::Integer(!i64::try_from(argument).map_err(|_| malformed())?).put(&mut self.out),
            (3, ..) => quote(str::from_utf8(self.take(argument)?).map_err(|_| malformed())?, &mut self.out),
            (4..=6, ..) if depth == MAX_DEPTH => return Err(Error::TooDeep),
            (4, ..) => self.put_items(*b"[]", argument, |decoder| decoder.value(depth + 1))?,
            (5, ..) => self.put_items(*b"{}", argument, |decoder| {
                decoder.value(depth + 1)?;
                decoder.out.push(b':');
                decoder.value(depth + 1)
            })?,
            (6, ..) => self.packed_array(argument)?,
            (7, 0, 20) => self.out.extend_from_slice(b"false"),
            (7, 0, 21) => self.out.extend_from_slice(b"true"),
            (7, 0, 22) => self.out.extend_from_slice(b"null"),
            // A single double is written in the shortest form that loses nothing.
            (7, 2, _) => self.put_double(float16(argument as u16)),
            (7, 4, _) => self.put_double(f32::from_bits(argument as u32).into()),
            (7, 8, _) => self.put_double(f64::from_bits(argument)),
            _ => return Err(malformed()),
        }
        self.check_size()
    }

    fn put_items(
        &mut self,
        [open, close]: [u8; 2],
        count: u64,
        mut item: impl FnMut(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.out.push(open);
        for index in 0..count {
            if index > 0 {
                self.out.push(b',');
            }
            item(self)?;
            self.check_size()?;
        }
        self.out.push(close);
        Ok(())
    }

    /// Its floats get the fewest digits that identify them at their own precision, as in Redis's replies.
    fn packed_array(&mut self, tag: u64) -> Result<(), Error> {
        let (width, put): (u64, fn(&mut Self, u64)) = match tag {
            64 => (1, Self::put_unsigned),
            69..=71 => (1 << (tag - 68), Self::put_unsigned),
            72 => (1, |decoder, bits| Number::Integer((bits as i8).into()).put(&mut decoder.out)),
            77 => (2, |decoder, bits| Number::Integer((bits as i16).into()).put(&mut decoder.out)),
            78 => (4, |decoder, bits| Number::Integer((bits as i32).into()).put(&mut decoder.out)),
            79 => (8, |decoder, bits| Number::Integer(bits as i64).put(&mut decoder.out)),
            84 => (2, |decoder, bits| decoder.put_double(shortest(bits as u16, float16))),
            85 => (4, |decoder, bits| decoder.put_double(shortest_float32(bits as u32))),
            86 => (8, |decoder, bits| decoder.put_double(f64::from_bits(bits))),
            BFLOAT16_ARRAY => (2, |decoder, bits| decoder.put_double(shortest(bits as u16, bfloat16))),
            _ => return Err(malformed()),
        };
        let bytes = self.head()?;
        if bytes.major_type != 2 || !bytes.argument.is_multiple_of(width) {
            return Err(malformed());
        }
        self.put_items(*b"[]", bytes.argument / width, |decoder| {
            let bits = decoder.take(width)?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte));
            put(decoder, bits);
            Ok(())
        })
    }

    fn put_unsigned(&mut self, number: u64) {
        serde_json::to_writer(&mut self.out, &number).expect("a vector takes all bytes");
    }

    fn put_double(&mut self, number: f64) {
        if number.is_finite() { Number::Double(number).put(&mut self.out) } else { self.out.extend_from_slice(b"null") }
    }
}

fn float16(bits: u16) -> f64 {
    let fraction = f64::from(bits & 0x3FF);
    let magnitude = match i32::from(bits >> 10 & 0x1F) {
        0 => fraction * 2_f64.powi(-24),
        31 => f64::INFINITY,
        exponent => (1024.0 + fraction) * 2_f64.powi(exponent - 25),
    };
    if bits >> 15 == 1 { -magnitude } else { magnitude }
}

fn bfloat16(bits: u16) -> f64 {
    f32::from_bits(u32::from(bits) << 16).into()
}

fn shortest_float32(bits: u32) -> f64 {
    ryu::Buffer::new().format(f32::from_bits(bits)).parse().unwrap_or(f64::NAN)
}

/// Returns the shortest decimal that is nearer to a float of 16 bits than to its neighbours. A whole number stays exact.
fn shortest(bits: u16, decode: fn(u16) -> f64) -> f64 {
    let exact = decode(bits);
    if !exact.is_finite() || exact.fract() == 0.0 {
        return exact;
    }
    let is_nearest = |decimal: &f64| {
        [bits - 1, bits + 1].iter().all(|neighbour| (decimal - exact).abs() < (decimal - decode(*neighbour)).abs())
    };
    let mut decimals = (0..5).filter_map(|places| format!("{exact:.places$e}").parse().ok());
    decimals.find(is_nearest).unwrap_or(exact)
}

#[cfg(test)]
mod tests {
    use super::{Error, MAX_DEPTH, bfloat16, float16, from_cbor, shortest};

    fn decoded(hex: &str) -> Result<String, Error> {
        let digits: Vec<u8> = hex.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
        let cbor: Vec<u8> = digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect();
        from_cbor(&cbor, 1000).map(|text| String::from_utf8(text).unwrap())
    }

    #[test]
    fn values_keep_their_type_and_order() {
        for (hex, expected) in [
            ("a3 6162 01 6161 83 f4 f5 f6 6162 a0", r#"{"b":{},"a":[false,true,null]}"#),
            ("83 1b ffffffffffffffff 3b 7fffffffffffffff 38 63", "[18446744073709551615,-9223372036854775808,-100]"),
            ("84 f9 3c00 f9 34cd fa 47c35000 fb 3ff199999999999a", "[1.0,0.300048828125,100000.0,1.1]"),
            ("64 c3bc 22 0a", r#""ü\"\n""#),
            ("82 d840 42 01ff d848 42 01ff", "[[1,255],[1,-1]]"),
            ("82 d845 42 feff d84d 42 feff", "[[65534],[-2]]"),
            ("82 d846 44 feffffff d84e 44 feffffff", "[[4294967294],[-2]]"),
            ("82 d847 48 feffffffffffffff d84f 48 feffffffffffffff", "[[18446744073709551614],[-2]]"),
            ("d854 48 cd34 003c ff7b 0080", "[0.3,1.0,65504.0,-0.0]"),
            ("82 d855 44 9a99993e d856 48 9a9999999999f13f", "[[0.3],[1.1]]"),
            ("82 da00010000 42 4940 d855 40", "[[3.14],[]]"),
        ] {
            assert_eq!(decoded(hex).as_deref(), Ok(expected), "{hex}");
        }
    }

    #[test]
    fn malformed_deep_and_large_values_are_refused() {
        let malformed = ["", "01 01", "82 01", "a1 01 01", "41 00", "61 ff", "9f ff", "f7", "3b ffffffffffffffff"];
        for hex in malformed.into_iter().chain(["c1 00", "d845 41 00", "d840 5b ffffffffffffffff 00"]) {
            assert!(matches!(decoded(hex), Err(Error::Syntax(_))), "{hex}");
        }
        assert!(decoded(&("81".repeat(MAX_DEPTH) + "00")).is_ok());
        assert_eq!(decoded(&"81".repeat(100_000)), Err(Error::TooDeep));
        assert_eq!(decoded(&("d840 59 0100".to_owned() + &"ff".repeat(256))), Err(Error::TooLarge(1000)));
    }

    #[test]
    fn floats_of_16_bits_stay_distinct() {
        for (decode, infinity) in [(float16 as fn(u16) -> f64, 0x7C00), (bfloat16, 0x7F80)] {
            let decimals: Vec<f64> = (0..infinity).map(|bits| shortest(bits, decode)).collect();
            assert!(decimals.is_sorted_by(|low, high| low < high));
        }
    }
}

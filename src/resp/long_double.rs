//! x86's 80-bit `long double` in software, so that `INCRBYFLOAT` returns exactly the digits that Redis does.
//!
//! Redis parses with `strtold`, adds, and formats with `%.17Lf`, removing trailing zeros. With `f64` the results would
//! differ in common cases (0.1 + 0.2 gives 0.30000000000000004 instead of 0.3), and decimal arithmetic would differ
//! where digits run out. This module therefore uses the same arithmetic: a 64-bit mantissa, round to nearest with ties
//! to even, and the same range including denormals. Every operation is exact before its single rounding. On other
//! processors Redis has another `long double` (128 bits on ARM) and differs from x86 in the last digits; this module
//! does not.
//!
//! Invariant: a text is rejected exactly where Redis reports `value is not a valid float`: input that `strtold` does
//! not consume entirely, leading whitespace, NaN, overflow, underflow to zero, and 5,120 bytes or more.
//! Invariant: the work is bounded by the length of the text, never by its exponent.
//!
//! Source: Redis 7.0.15 `util.c` (`string2ld`, `ld2string`), `t_string.c` (`incrbyfloatCommand`).

use std::cmp::Ordering;

use crate::big_uint::BigUint;
use crate::number::format_i64;

/// Texts of this length or more are rejected, as in Redis.
const TEXT_BYTES_MAX: usize = 5 * 1024;
/// Exponent of the lowest bit of the smallest numbers.
const EXPONENT_MIN: i32 = -16_445;
/// Exponent of the lowest bit of the largest numbers. Anything that rounds higher is infinite.
const EXPONENT_MAX: i32 = 16_320;
/// Parsed exponents are clamped to this, which is far out of range even if 5,120 digits compensate.
const TEXT_EXPONENT_MAX: i64 = 1_000_000;
/// The highest power of ten that fits in a limb.
const TEN_19: u64 = 10u64.pow(19);
/// Number of decimal places in the output.
const DECIMALS: u32 = 17;

/// An x86 `long double`; never NaN.
#[derive(Clone, Copy, Debug)]
pub struct LongDouble {
    negative: bool,
    magnitude: Magnitude,
}

#[derive(Clone, Copy, Debug)]
enum Magnitude {
    /// `mantissa` times 2 to the power of `exponent`.
    Finite {
        mantissa: u64,
        exponent: i32,
    },
    Infinite,
}

const ZERO: Magnitude = Magnitude::Finite { mantissa: 0, exponent: EXPONENT_MIN };

impl From<i64> for LongDouble {
    /// Exact.
    fn from(value: i64) -> Self {
        LongDouble { negative: value < 0, magnitude: Magnitude::Finite { mantissa: value.unsigned_abs(), exponent: 0 } }
    }
}

impl From<f64> for LongDouble {
    /// Exact; NaN becomes 0.
    fn from(value: f64) -> Self {
        let (fraction, exponent) = (value.to_bits() & ((1 << 52) - 1), (value.to_bits() >> 52 & 0x7ff) as i32);
        let magnitude = match exponent {
            0x7ff if fraction == 0 => Magnitude::Infinite,
            0x7ff => ZERO,
            0 => Magnitude::Finite { mantissa: fraction, exponent: -1074 },
            exponent => Magnitude::Finite { mantissa: fraction | 1 << 52, exponent: exponent - 1075 },
        };
        LongDouble { negative: value.is_sign_negative(), magnitude }
    }
}

impl PartialEq for LongDouble {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl PartialOrd for LongDouble {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.sort_key().cmp(&other.sort_key()))
    }
}

impl LongDouble {
    /// The greatest finite number.
    pub const MAX: LongDouble =
        LongDouble { negative: false, magnitude: Magnitude::Finite { mantissa: u64::MAX, exponent: EXPONENT_MAX } };

    /// Returns the number with the opposite sign.
    #[must_use]
    pub const fn negated(self) -> LongDouble {
        LongDouble { negative: !self.negative, magnitude: self.magnitude }
    }

    fn sort_key(self) -> i128 {
        let magnitude = match self.normalised() {
            None => i128::MAX,
            Some((0, _)) => 0,
            // Normalising lowers an exponent by less than 64.
            Some((mantissa, exponent)) => (i128::from(exponent - EXPONENT_MIN + 64) << 64) | i128::from(mantissa),
        };
        if self.negative { -magnitude } else { magnitude }
    }

    /// Parses a decimal or `0x` hexadecimal number with optional fraction and exponent, or `inf`.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.len() >= TEXT_BYTES_MAX {
            return None;
        }
        let (negative, text) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            rest => (false, rest),
        };
        let magnitude = match text {
            [b'0', b'x' | b'X', rest @ ..] => parse_hexadecimal(rest)?,
            _ if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") => Magnitude::Infinite,
            _ => parse_decimal(text)?,
        };
        Some(LongDouble { negative, magnitude })
    }

    /// Returns the sum, rounded once, or `None` if it is not finite (`increment would produce NaN or Infinity`).
    #[must_use]
    pub fn checked_add(self, other: LongDouble) -> Option<LongDouble> {
        let (one, another) = (self.normalised()?, other.normalised()?);
        // Order the normalised operands by magnitude.
        let (large, small, signs) = if (one.1, one.0) >= (another.1, another.0) {
            (one, another, (self.negative, other.negative))
        } else {
            (another, one, (other.negative, self.negative))
        };
        // Leave two bits above for the carry, and 62 below for bits that are shifted out.
        let distance = (large.1 - small.1) as u32;
        let (augend, shifted) = (u128::from(large.0) << 62, u128::from(small.0) << 62);
        let addend = shifted.checked_shr(distance).unwrap_or(0);
        let lost = addend.checked_shl(distance).unwrap_or(0) != shifted;
        let negative = signs.0;
        let sum = if signs.0 == signs.1 { augend + addend } else { augend - addend - u128::from(lost) };
        if sum == 0 {
            // Only the sum of two negative zeros is a negative zero.
            return Some(LongDouble { negative: negative && signs.1, magnitude: ZERO });
        }
        match round(sum, large.1 - 62, lost) {
            Magnitude::Infinite => None,
            magnitude => Some(LongDouble { negative, magnitude }),
        }
    }

    /// Appends the number in Redis's format: at most 17 decimals, no trailing zeros, no exponent, no negative zero.
    pub fn format(self, out: &mut Vec<u8>) {
        let start = out.len();
        if self.negative {
            out.push(b'-');
        }
        match self.magnitude {
            Magnitude::Infinite => out.extend_from_slice(b"inf"),
            Magnitude::Finite { mantissa, exponent } if exponent < 0 => format_fraction(mantissa, exponent, out),
            Magnitude::Finite { mantissa, exponent } => format_integer(mantissa, exponent, out),
        }
        if out.get(start..) == Some(b"-0") {
            out.truncate(start);
            out.push(b'0');
        }
    }

    /// Returns the mantissa, with its highest bit set unless it is zero, and the exponent. `None` if infinite.
    fn normalised(self) -> Option<(u64, i32)> {
        match self.magnitude {
            Magnitude::Finite { mantissa: 0, .. } => Some((0, i32::MIN / 2)),
            Magnitude::Finite { mantissa, exponent } => {
                let zeros = mantissa.leading_zeros();
                Some((mantissa << zeros, exponent - zeros as i32))
            }
            Magnitude::Infinite => None,
        }
    }
}

/// Rounds `bits` times 2 to the power of `exponent` to the nearest representable number. `inexact` adds less than one
/// unit of `bits`; in that case `bits` has at least 66 binary digits, or the number is below the range.
fn round(bits: u128, exponent: i32, inexact: bool) -> Magnitude {
    let excess = (128 - bits.leading_zeros() as i32 - 64).max(EXPONENT_MIN - exponent);
    if excess <= 0 {
        return bounded(bits as u64, exponent);
    }
    let (mut mantissa, rest) = match excess {
        ..=127 => (bits >> excess, bits << (128 - excess)),
        128 => (0, bits),
        // Below half of the smallest number.
        _ => return ZERO,
    };
    const HALF: u128 = 1 << 127;
    if rest > HALF || (rest == HALF && (inexact || mantissa % 2 == 1)) {
        mantissa += 1;
    }
    match u64::try_from(mantissa) {
        Ok(mantissa) => bounded(mantissa, exponent + excess),
        // Carried into the 65th bit: all others are zero.
        Err(_) => bounded(1 << 63, exponent + excess + 1),
    }
}

/// Returns infinity if the highest bit is above the range.
fn bounded(mantissa: u64, exponent: i32) -> Magnitude {
    if mantissa != 0 && exponent - mantissa.leading_zeros() as i32 > EXPONENT_MAX {
        Magnitude::Infinite
    } else {
        Magnitude::Finite { mantissa, exponent }
    }
}

/// Rejects overflow to infinity and underflow to zero.
fn in_range(magnitude: Magnitude) -> Option<Magnitude> {
    match magnitude {
        Magnitude::Infinite | Magnitude::Finite { mantissa: 0, .. } => None,
        finite => Some(finite),
    }
}

/// The parts of a number's text, without its sign and base prefix.
struct NumberParts<'a> {
    whole: &'a [u8],
    fraction: &'a [u8],
    exponent: i64,
}

impl<'a> NumberParts<'a> {
    /// Splits `text`, whose digits satisfy `is_digit` and whose exponent follows `marker` (lower case).
    fn split(text: &'a [u8], is_digit: fn(&u8) -> bool, marker: u8) -> Option<Self> {
        let (whole, rest) = split_digits(text, is_digit);
        let (fraction, rest) = match rest {
            [b'.', rest @ ..] => split_digits(rest, is_digit),
            rest => (&[][..], rest),
        };
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let exponent = match rest {
            [] => 0,
            [first, rest @ ..] if first.eq_ignore_ascii_case(&marker) => parse_exponent(rest)?,
            _ => return None,
        };
        Some(NumberParts { whole, fraction, exponent })
    }

    /// Returns all digits, without leading zeros.
    fn significant(&self) -> impl Iterator<Item = u8> + use<'a> {
        self.whole.iter().chain(self.fraction).copied().skip_while(|&digit| digit == b'0')
    }
}

fn split_digits(text: &[u8], is_digit: fn(&u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| is_digit(byte)).count())
}

fn parse_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let cut = |sum: i64, digit: &u8| (sum * 10 + i64::from(digit - b'0')).min(TEXT_EXPONENT_MAX);
    let exponent = digits.iter().fold(0, cut);
    Some(if negative { -exponent } else { exponent })
}

fn parse_decimal(text: &[u8]) -> Option<Magnitude> {
    let parts = NumberParts::split(text, u8::is_ascii_digit, b'e')?;
    let count = parts.significant().count() as i64;
    if count == 0 {
        return Some(ZERO);
    }
    let exponent = parts.exponent - parts.fraction.len() as i64;
    // The number is below 10^(count + exponent), and at least a tenth of that.
    if !(-4_951..=4_933).contains(&(count + exponent)) {
        return None;
    }
    let mut digits = parse_digits(parts.significant());
    let power = exponent.unsigned_abs() as u32;
    if exponent >= 0 {
        powers_of_ten(power).for_each(|factor| digits.multiply_add(factor, 0));
        let (bits, shift, inexact) = digits.leading_bits();
        return in_range(round(bits, shift as i32, inexact));
    }
    // Scale so that the quotient has 128 bits: ten to the power of n has at most n * 10 / 3 + 1 bits.
    let scale = (power * 10 / 3 + 1 + 128).saturating_sub(digits.bits());
    digits.shift_left(scale);
    let remainders = powers_of_ten(power).fold(0, |remainders, factor| remainders | digits.divide(factor));
    let (bits, shift, inexact) = digits.leading_bits();
    in_range(round(bits, shift as i32 - scale as i32, inexact || remainders != 0))
}

/// Parses decimal `digits`.
fn parse_digits(digits: impl Iterator<Item = u8>) -> BigUint {
    let mut number = BigUint::default();
    // Digits are collected in groups of up to 19, with one pass over the limbs per group.
    let (mut factor, mut group) = (1, 0);
    for digit in digits {
        factor *= 10;
        group = group * 10 + u64::from(digit - b'0');
        if factor == TEN_19 {
            number.multiply_add(factor, group);
            (factor, group) = (1, 0);
        }
    }
    number.multiply_add(factor, group);
    number
}

/// Returns factors whose product is ten to the power of `power`.
fn powers_of_ten(power: u32) -> impl Iterator<Item = u64> {
    std::iter::repeat_n(TEN_19, power as usize / 19).chain(std::iter::once(10u64.pow(power % 19)))
}

fn parse_hexadecimal(text: &[u8]) -> Option<Magnitude> {
    let parts = NumberParts::split(text, u8::is_ascii_hexdigit, b'p')?;
    let mut exponent = parts.exponent as i32 - 4 * parts.fraction.len() as i32;
    let (mut bits, mut inexact) = (0u128, false);
    for digit in parts.significant() {
        let value = (digit as char).to_digit(16).unwrap_or(0);
        if bits >> 124 == 0 {
            bits = bits << 4 | u128::from(value);
        } else {
            inexact |= value != 0;
            exponent += 4;
        }
    }
    if bits == 0 { Some(ZERO) } else { in_range(round(bits, exponent, inexact)) }
}

/// Formats a number with fractional bits, rounded to 17 decimals.
fn format_fraction(mantissa: u64, exponent: i32, out: &mut Vec<u8>) {
    const SCALE: u128 = 10u128.pow(DECIMALS);
    // There are at most 121 bits. A larger shift leaves less than half a unit, so clamping it to 127 loses nothing.
    let scaled = u128::from(mantissa) * SCALE;
    let shift = exponent.unsigned_abs().min(127);
    let (mut units, rest) = (scaled >> shift, scaled << (128 - shift));
    if rest > 1 << 127 || (rest == 1 << 127 && units % 2 == 1) {
        units += 1;
    }
    out.extend_from_slice((units / SCALE).to_string().as_bytes());
    let decimals = format!(".{:017}", units % SCALE);
    out.extend_from_slice(decimals.trim_end_matches('0').trim_end_matches('.').as_bytes());
}

/// Formats a number without fractional bits.
fn format_integer(mantissa: u64, exponent: i32, out: &mut Vec<u8>) {
    let mut rest = BigUint::new(mantissa);
    rest.shift_left(exponent.unsigned_abs());
    let mut groups = Vec::new();
    while !rest.is_zero() {
        groups.push(rest.divide(10u64.pow(18)) as i64);
    }
    format_i64(groups.pop().unwrap_or(0), out);
    for group in groups.into_iter().rev() {
        out.extend_from_slice(format!("{group:018}").as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::LongDouble;

    fn sum(one: &str, another: &str) -> Result<String, &'static str> {
        let parse = |text: &str| LongDouble::parse(text.as_bytes()).ok_or("no float");
        let sum = parse(one)?.checked_add(parse(another)?).ok_or("no finite sum")?;
        let mut text = Vec::new();
        sum.format(&mut text);
        Ok(String::from_utf8(text).expect("digits"))
    }

    /// The expected values are the replies of Redis 7.0.15 to `SET key one`, `INCRBYFLOAT key another`.
    #[test]
    fn sums_match_redis() {
        for (one, another, expected) in [
            ("0.1", "0.2", "0.3"),
            ("3.0e3", "5.0e3", "8000"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0", "-1e-30", "0"),
            ("-0", "-0", "0"),
            ("1", "-1", "0"),
            ("1e17", "0.1", "100000000000000000.1015625"),
            ("1.1", "1e-17", "1.10000000000000001"),
            ("1e20", "1", "100000000000000000000"),
            ("9223372036854775807", "1", "9223372036854775808"),
            ("18446744073709551615", "2", "18446744073709551616"),
            ("18446744073709551615", "3", "18446744073709551618"),
            ("9223372036854775808", "-0.25", "9223372036854775808"),
            ("9223372036854775808", "-0.2500000000000000000271050543121376108502", "9223372036854775807.5"),
            ("3.14159265358979323846", "0", "3.14159265358979324"),
            ("0x1.8p1", "0X.8", "3.5"),
            ("+.5", "5.", "5.5"),
            ("1e-4950", "1", "1"),
            ("0e99999999999", "1", "1"),
        ] {
            assert_eq!(sum(one, another).as_deref(), Ok(expected), "{one} + {another}");
            assert_eq!(sum(another, one).as_deref(), Ok(expected), "{another} + {one}");
        }
    }

    #[test]
    fn doubles_are_formatted_exactly() {
        for (value, expected) in [
            (13.361_389_338_970_184, "13.36138933897018433"),
            (-0.5, "-0.5"),
            (1e300 / 1e300, "1"),
            (5e-324, "0"),
            (-0.0, "0"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            let mut text = Vec::new();
            LongDouble::from(value).format(&mut text);
            assert_eq!(String::from_utf8_lossy(&text), expected);
        }
    }

    #[test]
    fn invalid_floats_are_rejected() {
        for text in [
            "",
            " 1",
            "1 ",
            "1_0",
            ".",
            "-",
            "+-1",
            "e5",
            "1e",
            "1e+",
            "0x",
            "0x.p1",
            "0x1p",
            "1f",
            "nan",
            "-nan",
            "infi",
            "1\0",
            "1e4933",
            "-1e99999999999999999999",
            "1e-4952",
            "0x1p-16446",
            "0x1p16384",
            "1,5",
            "--1",
        ] {
            assert_eq!(sum(text, "0"), Err("no float"), "{text:?}");
        }
        let long = "1".repeat(5119);
        assert_eq!(sum(&long, "0"), Err("no float"), "overflows");
        assert_eq!(sum(&format!("0.{}", "3".repeat(5117)), "0").as_deref(), Ok("0.33333333333333333"));
        assert_eq!(sum(&format!("0.{}", "3".repeat(5118)), "0"), Err("no float"), "5120 bytes");
    }

    #[test]
    fn non_finite_sums_are_rejected() {
        let max = "1.18973149535723176502e4932";
        for (one, another) in [("inf", "1"), ("1", "-INFINITY"), ("inf", "-inf"), (max, max)] {
            assert_eq!(sum(one, another), Err("no finite sum"), "{one} + {another}");
        }
        let unchanged = sum(max, "1e4800").expect("below half a unit of the last place");
        assert!(unchanged.starts_with("11897314953572317650212") && unchanged.len() == 4933);
    }

    #[test]
    fn integers_convert_exactly() {
        for value in [0, 1, -1, i64::MAX, i64::MIN] {
            let mut text = Vec::new();
            LongDouble::from(value).format(&mut text);
            assert_eq!(String::from_utf8(text).expect("digits"), value.to_string());
        }
    }
}

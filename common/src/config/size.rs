//! Sizes as text. `100GB` is decimal. `100GiB`, `100Gi` and `100G` are binary. A plain number means bytes.
//!
//! The configuration and all command lines use this parser. The wire and the disk store bytes.

use std::fmt;

const DECIMAL: [(&str, u64); 5] = [
    ("PB", 1_000_000_000_000_000),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
];
const BINARY: [(&str, u64); 5] =
    [("PiB", 1 << 50), ("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
/// Number of significant digits in a fraction. No unit has more bytes than a number with 16 digits.
const FRACTION_DIGITS_MAX: usize = 16;

/// Explains why a text is not a size. The caller puts the text in front.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    #[error("is not a size; write a number and a unit, for example 100GB or 100GiB")]
    Malformed,
    #[error("has a comma, which is ambiguous; write 1.5GB or 1500GB")]
    Comma,
    #[error("has an unknown unit; write 100GB (decimal), or 100GiB, 100Gi or 100G (binary)")]
    UnknownUnit,
    #[error("is not a whole number of bytes; a fraction needs a unit, for example 1.5GB")]
    Fraction,
    #[error("is more than 16 EiB, the largest size")]
    TooLarge,
}

/// Returns the bytes that `text` describes: digits, an optional fraction and an optional unit.
///
/// - The unit may have any letter case, and a space in front.
/// - `G` alone is binary, as in QEMU and its tools.
/// - A fraction of a byte is rounded up, for example in `1.1G`.
///
/// # Errors
/// `text` is not a size, or is 2^64 bytes or more.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let text = text.trim();
    let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = (&text[..unit_at], text[unit_at..].trim_start());
    if number.is_empty() {
        return Err(SizeError::Malformed);
    }
    let scale = unit_bytes(unit)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let malformed =
        whole.is_empty() || fraction.contains('.') || (number.contains('.') && fraction.is_empty());
    if malformed {
        return Err(SizeError::Malformed);
    }
    let whole: u128 = whole.parse().map_err(|_| SizeError::TooLarge)?;
    let bytes = whole.checked_mul(u128::from(scale)).ok_or(SizeError::TooLarge)?;
    let part = fraction_bytes(fraction.trim_end_matches('0'), scale)?;
    let bytes = bytes.checked_add(part).ok_or(SizeError::TooLarge)?;
    u64::try_from(bytes).map_err(|_| SizeError::TooLarge)
}

/// Returns the bytes of the digits after the decimal point, rounded up.
fn fraction_bytes(digits: &str, scale: u64) -> Result<u128, SizeError> {
    if digits.is_empty() {
        return Ok(0);
    }
    if scale == 1 {
        return Err(SizeError::Fraction);
    }
    let digits = &digits[..digits.len().min(FRACTION_DIGITS_MAX)];
    let part: u128 = digits.parse().map_err(|_| SizeError::Malformed)?;
    Ok((part * u128::from(scale)).div_ceil(10u128.pow(digits.len() as u32)))
}

fn unit_bytes(unit: &str) -> Result<u64, SizeError> {
    let is = |name: &str| name.eq_ignore_ascii_case(unit);
    if unit.is_empty() || is("B") || is("bytes") {
        return Ok(1);
    }
    let decimal = DECIMAL.iter().find(|(name, _)| is(name));
    // Each binary unit has three forms: `GiB`, `Gi` and `G`.
    let binary = || BINARY.iter().find(|(name, _)| is(name) || is(&name[..2]) || is(&name[..1]));
    match decimal.or_else(binary) {
        Some((_, bytes)) => Ok(*bytes),
        None if unit.starts_with(',') => Err(SizeError::Comma),
        None if unit.starts_with(char::is_alphabetic) => Err(SizeError::UnknownUnit),
        None => Err(SizeError::Malformed),
    }
}

/// Displays a size as short text.
///
/// The text is exact if a unit divides the size, for example `100 GB` or `4 MiB`.
/// Otherwise the size is rounded to binary units, for example `93.1 GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&short(self.0))
    }
}

fn short(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    // The largest unit that divides the size is exact. Binary units win a tie, because they are unambiguous.
    let exact = |units: &[(&'static str, u64); 5]| {
        units.iter().find(|(_, unit)| bytes.is_multiple_of(*unit)).map(|(name, unit)| (bytes / unit, *name))
    };
    let best = [exact(&BINARY), exact(&DECIMAL)].into_iter().flatten().min_by_key(|(count, _)| *count);
    if let Some((count, unit)) = best
        && count < 10_000
    {
        return format!("{count} {unit}");
    }
    let (unit, scale) = BINARY.iter().find(|(_, unit)| bytes >= *unit).copied().unwrap_or(("B", 1));
    let value = bytes as f64 / scale as f64;
    match value {
        v if v < 9.995 => format!("{value:.2} {unit}"),
        v if v < 99.95 => format!("{value:.1} {unit}"),
        _ => format!("{value:.0} {unit}"),
    }
}

/// Displays a measured amount, for example used space. It uses binary units and about three digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount(pub u64);

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0;
        let Some((unit, scale)) = BINARY.iter().find(|(_, unit)| bytes >= *unit) else {
            return f.pad(&format!("{bytes} B"));
        };
        let value = bytes as f64 / *scale as f64;
        let text = match value {
            _ if bytes.is_multiple_of(*scale) => format!("{value:.0} {unit}"),
            v if v < 9.995 => format!("{value:.2} {unit}"),
            v if v < 99.95 => format!("{value:.1} {unit}"),
            _ => format!("{value:.0} {unit}"),
        };
        f.pad(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_and_binary_units_differ() {
        assert_eq!(parse("100GB"), Ok(100_000_000_000));
        assert_eq!(parse("100GiB"), Ok(100 << 30));
        assert_eq!(parse(" 1.5 tib "), Ok(3 << 39));
        assert_eq!(parse("4096"), Ok(4096));
        assert_eq!(parse("0.5kB"), Ok(500));
        assert_eq!(parse("1.500000000000000000MB"), Ok(1_500_000));
        assert_eq!(parse("12 b"), Ok(12));
    }

    /// `qemu-img create disk 10G` works, but `xsan-cli volume create --size 10G` was refused.
    #[test]
    fn a_unit_without_b_is_binary_as_in_qemu() {
        for (text, bytes) in [
            ("1G", 1 << 30),
            ("1g", 1 << 30),
            ("1Gi", 1 << 30),
            ("64M", 64 << 20),
            ("64 MiB", 64 << 20),
            ("4k", 4 << 10),
            ("2T", 2 << 40),
            ("1.5G", 3 << 29),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn fractions_of_a_byte_are_rounded_up() {
        assert_eq!(parse("1.1G"), Ok(1_181_116_007));
        assert_eq!(parse("0.1KiB"), Ok(103));
        assert_eq!(parse("0.33333333333333333333kB"), Ok(334));
        assert_eq!(parse("1.99999999999999999999PiB"), Ok(2 << 50));
    }

    #[test]
    fn each_malformed_size_has_its_own_error() {
        for text in ["", "GB", ".5GB", "5.GB", "1.2.3GB", "-1GB", "1 000 GB", "1_000GB", "5."] {
            assert_eq!(parse(text), Err(SizeError::Malformed), "{text}");
        }
        assert_eq!(parse("1,5GB"), Err(SizeError::Comma));
        assert_eq!(parse("10 GBs"), Err(SizeError::UnknownUnit));
        assert_eq!(parse("10X"), Err(SizeError::UnknownUnit));
        assert_eq!(parse("0.3B"), Err(SizeError::Fraction));
        assert_eq!(parse("1.5"), Err(SizeError::Fraction));
        assert_eq!(parse("16384PiB"), Err(SizeError::TooLarge));
        assert_eq!(parse("99999999999999999999999999999999999999999"), Err(SizeError::TooLarge));
    }

    #[test]
    fn sizes_are_displayed_as_they_were_entered() {
        for text in ["100 GB", "100 GiB", "4 MiB", "1 TB", "512 B", "1536 KiB", "9999 MB"] {
            assert_eq!(Size(parse(text).expect("a size")).to_string(), text);
        }
        assert_eq!(Size(100_000_000_001).to_string(), "93.1 GiB");
        assert_eq!(Size(1025).to_string(), "1.00 KiB");
        assert_eq!(Size(u64::MAX).to_string(), "16384 PiB");
    }

    #[test]
    fn amounts_are_binary_and_short() {
        assert_eq!(Amount(0).to_string(), "0 B");
        assert_eq!(Amount(8 << 30).to_string(), "8 GiB");
        assert_eq!(Amount(100_000_000_000).to_string(), "93.1 GiB");
        assert_eq!(Amount(1_500_000).to_string(), "1.43 MiB");
        assert_eq!(Amount(1023 << 20).to_string(), "1023 MiB");
    }

    proptest::proptest! {
        #[test]
        fn no_text_panics(text in ".{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn every_number_of_bytes_parses_back(bytes: u64) {
            proptest::prop_assert_eq!(parse(&bytes.to_string()), Ok(bytes));
        }
    }
}

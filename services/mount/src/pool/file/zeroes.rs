//! Finds the zeroes in a write, so that they take no space.

use xsan_protocol::units::UNIT_SIZE;

static ZEROES: [u8; UNIT_SIZE] = [0; UNIT_SIZE];

/// Neighbouring bytes of a write.
#[derive(Debug, PartialEq, Eq)]
pub struct Run {
    /// Position in the data of the write.
    pub start: usize,
    pub length: usize,
    pub is_zero: bool,
}

/// Cuts a write at `offset` into runs of zeroes and of data. Cuts lie between units, in which stores allocate.
pub fn runs(offset: u64, data: &[u8]) -> Vec<Run> {
    let (mut runs, mut start) = (Vec::<Run>::new(), 0);
    while start < data.len() {
        let in_unit = ((offset + start as u64) % UNIT_SIZE as u64) as usize;
        let length = (UNIT_SIZE - in_unit).min(data.len() - start);
        let is_zero = data[start..start + length] == ZEROES[..length];
        match runs.last_mut() {
            Some(last) if last.is_zero == is_zero => last.length += length,
            _ => runs.push(Run { start, length, is_zero }),
        }
        start += length;
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_lie_between_the_units_of_the_volume() {
        let mut data = vec![0; 3 * UNIT_SIZE];
        data[512] = 1;
        let expected = [
            Run { start: 0, length: 512, is_zero: true },
            Run { start: 512, length: UNIT_SIZE, is_zero: false },
            Run { start: 512 + UNIT_SIZE, length: 2 * UNIT_SIZE - 512, is_zero: true },
        ];
        assert_eq!(runs(UNIT_SIZE as u64 - 512, &data), expected);
    }
}

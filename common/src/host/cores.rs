//! The kernel's lists of cores and of NUMA nodes, such as `0-3,6`.

use std::fs;
use std::path::Path;

/// Ignores the parts that are no numbers.
pub fn parse_list(text: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=usize::from(last.parse::<u16>().ok()?))
    };
    text.trim().split(',').filter_map(range).flatten().collect()
}

/// A missing file is an empty list.
pub fn list_in(file: &Path) -> Vec<usize> {
    parse_list(&fs::read_to_string(file).unwrap_or_default())
}

/// Writes ascending numbers as a list.
pub fn list_of(numbers: &[usize]) -> String {
    let range = |run: &[usize]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    Vec::from_iter(numbers.chunk_by(|a, b| a + 1 == *b).map(range)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_written_as_the_kernel_does() {
        assert_eq!((parse_list("0-2,6\n"), parse_list("\n")), (vec![0, 1, 2, 6], Vec::new()));
        assert_eq!(list_of(&[0, 1, 2, 6]), "0-2,6");
    }
}

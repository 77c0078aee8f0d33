//! The classes of latency histograms. All processes count in the same classes, so that their counts can be added.

/// The upper bound of each class but the last, in microseconds.
pub const BOUNDS_US: [u64; 14] =
    [50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 500_000, 2_500_000, 10_000_000];

/// Counts `count` operations of this latency. An empty histogram gets its classes first.
pub fn record(histogram: &mut Vec<u64>, us: u64, count: u64) {
    histogram.resize(BOUNDS_US.len() + 1, 0);
    histogram[BOUNDS_US.partition_point(|bound| *bound < us)] += count;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_includes_its_bound() {
        let mut histogram = Vec::new();
        [0, 50, 51, u64::MAX].into_iter().for_each(|us| record(&mut histogram, us, 2));
        assert_eq!((histogram[0], histogram[1], histogram[BOUNDS_US.len()]), (4, 2, 2));
    }
}

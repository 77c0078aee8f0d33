//! Compares some subjects in rounds. They take turns or work together, so a slow minute of the host affects all alike.

use std::thread;

use anyhow::{Context, Result};

/// One value of one subject, over all rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    pub min: f64,
    pub median: f64,
    pub max: f64,
}

impl Figure {
    /// Summarises at least one value.
    pub fn of(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let median = f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2]);
        Self { min: values[0], median, max: values[values.len() - 1] }
    }

    /// Summarises each of `N` values over at least one round.
    pub fn of_rounds<const N: usize>(rounds: &[[f64; N]]) -> [Self; N] {
        std::array::from_fn(|index| Self::of(rounds.iter().map(|round| round[index]).collect()))
    }

    /// Prints a line for each subject: each median, its range, and its ratio to that of the first subject.
    pub fn print<'a, const N: usize>(names: impl IntoIterator<Item = &'a str>, subjects: &[[Self; N]]) {
        for (name, figures) in names.into_iter().zip(subjects) {
            print!("{name:<28}");
            for (Self { min, median, max }, first) in figures.iter().zip(&subjects[0]) {
                let ratio = if first.median == 0.0 {
                    String::new()
                } else {
                    format!("{:.3} ×", median / first.median)
                };
                let digits = if *median < 100.0 { 2 } else { 0 };
                let range = format!("({min:.digits$} to {max:.digits$})");
                print!("{median:>9.digits$} {range:<18}{ratio:>8}");
            }
            println!();
        }
    }
}

/// Measures `N` values of each subject in each of at least one round.
pub fn in_turns<T, const N: usize>(
    rounds: u8,
    subjects: &[T],
    mut measure: impl FnMut(&T) -> Result<[f64; N]>,
) -> Result<Vec<[Figure; N]>> {
    let mut all = vec![Vec::new(); subjects.len()];
    for _ in 0..rounds {
        for (subject, values) in subjects.iter().zip(&mut all) {
            values.push(measure(subject)?);
        }
    }
    Ok(all.iter().map(|rounds| Figure::of_rounds(rounds)).collect())
}

/// Runs `work` for all items at the same time. The results are in the order of the items.
pub fn together<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| work(item))));
        threads.into_iter().map(|thread| thread.join().ok().context("a load has panicked")?).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_take_turns() {
        let mut values = [3.0, 10.0, 1.0, 30.0, 2.0, 20.0].into_iter();
        let figures = in_turns(3, &[(); 2], |()| Ok([values.next().unwrap()])).unwrap();
        assert_eq!(figures, [1.0, 10.0].map(|min| [Figure { min, median: 2.0 * min, max: 3.0 * min }]));
    }
}

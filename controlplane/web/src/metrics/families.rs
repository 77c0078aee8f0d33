//! The samples of one scrape, by family, for the encoder of `prometheus-client`.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use xsan_protocol::latency::BOUNDS_US;

type Labels<'a> = [(&'a str, &'a str)];

#[derive(Debug)]
enum Sample {
    Gauge(f64),
    Counter(f64),
    Histogram { counts: Vec<u64>, sum_us: u64 },
}

#[derive(Debug)]
struct Family {
    help: &'static str,
    samples: Vec<(Vec<(String, String)>, Sample)>,
}

/// The first sample of a family gives its help and its type.
#[derive(Debug, Default)]
pub struct Families(BTreeMap<String, Family>);

impl Families {
    fn add(&mut self, name: &str, help: &'static str, labels: &Labels<'_>, sample: Sample) {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        self.0
            .entry(name.to_owned())
            .or_insert(Family { help, samples: Vec::new() })
            .samples
            .push((labels, sample));
    }

    pub fn gauge(&mut self, name: &str, help: &'static str, labels: &Labels<'_>, value: impl Into<u64>) {
        self.add(name, help, labels, Sample::Gauge(value.into() as f64));
    }

    pub fn gauge_seconds(&mut self, name: &str, help: &'static str, labels: &Labels<'_>, seconds: f64) {
        self.add(name, help, labels, Sample::Gauge(seconds));
    }

    /// The encoder adds `_total` to the name.
    pub fn counter(&mut self, name: &str, help: &'static str, labels: &Labels<'_>, value: f64) {
        self.add(name, help, labels, Sample::Counter(value));
    }

    /// `counts` has the classes of `xsan_protocol::latency`, or none.
    pub fn histogram(
        &mut self,
        name: &str,
        help: &'static str,
        labels: &Labels<'_>,
        counts: &[u64],
        sum_us: u64,
    ) {
        self.add(name, help, labels, Sample::Histogram { counts: counts.to_vec(), sum_us });
    }

    /// Returns the text of OpenMetrics. Every sample gets the `common` labels.
    pub fn encode(self, common: [(&'static str, String); 2]) -> String {
        let common = common.into_iter().map(|(name, value)| (name.into(), value.into()));
        let (mut registry, mut encoded) = (Registry::with_prefix_and_labels("xsan", common), String::new());
        registry.register_collector(Box::new(self));
        text::encode(&mut encoded, &registry).expect("a string accepts all text");
        encoded
    }
}

/// Turns OpenMetrics into the older text of Prometheus, in which the family of a counter has the name of its samples.
pub fn classic(text: &str) -> String {
    let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
    for index in 1..lines.len() {
        let counter = lines[index].strip_prefix("# TYPE ").and_then(|rest| rest.strip_suffix(" counter"));
        if let Some(name) = counter.map(str::to_owned) {
            // Its help is the line before.
            lines[index - 1..=index]
                .iter_mut()
                .for_each(|line| *line = line.replacen(&name, &format!("{name}_total"), 1));
        }
    }
    lines.join("\n") + "\n"
}

impl Sample {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Gauge(value) => encoder.encode_gauge(value),
            Self::Counter(value) => encoder.encode_counter::<NoLabelSet, _, f64>(value, None),
            Self::Histogram { counts, sum_us } => {
                let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
                let classes = Vec::from_iter(bounds.zip(counts.iter().copied().chain(std::iter::repeat(0))));
                encoder.encode_histogram::<NoLabelSet>(
                    *sum_us as f64 / 1e6,
                    counts.iter().sum(),
                    &classes,
                    None,
                )
            }
        }
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, family) in &self.0 {
            let kind = match family.samples[0].1 {
                Sample::Gauge(_) => MetricType::Gauge,
                Sample::Counter(_) => MetricType::Counter,
                Sample::Histogram { .. } => MetricType::Histogram,
            };
            let mut encoder = encoder.encode_descriptor(name, family.help, None, kind)?;
            match &family.samples[..] {
                [(labels, sample)] if labels.is_empty() => sample.encode(encoder)?,
                samples => samples
                    .iter()
                    .try_for_each(|(labels, sample)| sample.encode(encoder.encode_family(labels)?))?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_label() {
        let mut all = Families::default();
        all.counter("volume_read_bytes", "Bytes", &[("volume", "pool/a\"}\\\nb")], 1.0);
        let text = all.encode([("cluster", "c".into()), ("node", "n".into())]);
        assert!(
            text.contains(
                r#"xsan_volume_read_bytes_total{cluster="c",node="n",volume="pool/a\"}\\\nb"} 1.0"#
            ),
            "{text}"
        );
    }
}

//! Finds the bucket of a request in its host name. A host outside the configured domains means path style.

use http::request::Parts;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};

use super::header;

/// The domains of host-style requests, in lower case, the longest first.
#[derive(Clone)]
pub struct Domains(Vec<String>);

fn without_port(host: &str) -> String {
    host.rsplit_once(':').map_or(host, |(name, _)| name).trim_end_matches('.').to_ascii_lowercase()
}

impl Domains {
    /// Ports are ignored, here and in requests.
    pub fn new(domains: &[String]) -> Self {
        let mut domains: Vec<_> = domains.iter().map(|domain| without_port(domain)).collect();
        domains.sort_by_key(|domain| std::cmp::Reverse(domain.len()));
        Self(domains)
    }

    fn bucket_in(&self, host: &str) -> Option<String> {
        let host = without_port(host);
        let mut heads = self.0.iter().filter_map(|domain| host.strip_suffix(domain));
        heads.find(|head| head.is_empty() || head.ends_with('.'))?.strip_suffix('.').map(str::to_owned)
    }

    /// The bucket of a request in host style.
    pub fn bucket_in_host(&self, head: &Parts) -> Option<String> {
        self.bucket_in(header(&head.headers, "host")?)
    }

    /// The bucket of a request that names no object.
    pub fn only_bucket(&self, head: &Parts) -> Option<String> {
        let path = head.uri.path().trim_matches('/');
        match self.bucket_in_host(head) {
            Some(bucket) => path.is_empty().then_some(bucket),
            None => (!path.is_empty() && !path.contains('/')).then(|| path.to_owned()),
        }
    }

    /// The bucket that a request names in either style. It may be empty or invalid.
    pub fn bucket_of(&self, head: &Parts) -> String {
        let in_path = || head.uri.path().split('/').nth(1).unwrap_or_default().to_owned();
        self.bucket_in_host(head).unwrap_or_else(in_path)
    }
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(self.bucket_in(host).into_iter().fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_below_a_domain_names_a_bucket() {
        let domains = Domains::new(&["example.com".into(), "S3.example.com".into()]);
        assert_eq!(domains.bucket_in("a.b.s3.example.com:9000").as_deref(), Some("a.b"));
        assert_eq!(domains.bucket_in("xs3.example.com").as_deref(), Some("xs3"));
        for host in ["s3.example.com", "example.com:9000", "node-1", "myexample.com"] {
            assert_eq!(domains.bucket_in(host), None, "{host}");
        }
    }
}

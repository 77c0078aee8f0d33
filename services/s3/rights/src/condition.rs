//! The conditions of a statement: their operators, and the facts about a request that they can name.

use std::cmp::Ordering;
use std::net::IpAddr;

use ipnet::IpNet;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::action::Action;
use crate::pattern::Pattern;

/// The facts that conditions can name, in lower case. A name that ends with `/` is followed by the key of a tag.
const KEYS: &[&str] = &[
    "aws:currenttime",
    "aws:epochtime",
    "aws:referer",
    "aws:securetransport",
    "aws:sourceip",
    "aws:useragent",
    "aws:userid",
    "aws:username",
    "s3:delimiter",
    "s3:existingobjecttag/",
    "s3:if-match",
    "s3:if-none-match",
    "s3:max-keys",
    "s3:prefix",
    "s3:requestobjecttag/",
    "s3:requestobjecttagkeys",
    "s3:versionid",
    "s3:x-amz-acl",
    "s3:x-amz-content-sha256",
    "s3:x-amz-copy-source",
    "s3:x-amz-grant-full-control",
    "s3:x-amz-grant-read",
    "s3:x-amz-grant-read-acp",
    "s3:x-amz-grant-write",
    "s3:x-amz-grant-write-acp",
    "s3:x-amz-metadata-directive",
    "s3:x-amz-server-side-encryption",
    "s3:x-amz-server-side-encryption-customer-algorithm",
    "s3:x-amz-storage-class",
];

/// The facts about one request.
pub trait Facts {
    /// The values of a condition's key. Its name is in lower case, except the key of a tag.
    ///
    /// The list is empty if the request has no such fact. `None`: it is not known yet.
    fn values(&self, key: &str) -> Option<Vec<String>>;
}

#[derive(Clone, Debug)]
enum Test {
    Equals(Vec<Pattern>),
    EqualsInAnyCase(Vec<Pattern>),
    Like(Vec<Pattern>),
    /// A number or a time has one of these orders to one of the bounds.
    Number(&'static [Ordering], Vec<f64>),
    Date(&'static [Ordering], Vec<f64>),
    Address(Vec<IpNet>),
    /// Whether the fact must be absent.
    Null(bool),
}

#[derive(Clone, Debug)]
pub struct Condition {
    key: String,
    test: Test,
    is_negated: bool,
    /// All values of the fact must pass, and not only one. So a request without the fact passes.
    needs_all: bool,
    passes_if_absent: bool,
}

fn number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Seconds since 1970, from a number, a date, or a date with a time.
fn date(text: &str) -> Option<f64> {
    let parse =
        |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok().map(|time| time.unix_timestamp() as f64);
    number(text).or_else(|| parse(text)).or_else(|| parse(&format!("{text}T00:00:00Z")))
}

fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn orders(comparison: &str) -> Option<&'static [Ordering]> {
    Some(match comparison {
        "Equals" => &[Ordering::Equal],
        "LessThan" => &[Ordering::Less],
        "LessThanEquals" => &[Ordering::Less, Ordering::Equal],
        "GreaterThan" => &[Ordering::Greater],
        "GreaterThanEquals" => &[Ordering::Greater, Ordering::Equal],
        _ => return None,
    })
}

impl Test {
    /// `operator` has no `Not`.
    fn new(operator: &str, values: &[&str], has_variables: bool) -> Result<Self, &'static str> {
        let patterns =
            || values.iter().map(|text| Pattern::new(text, has_variables)).collect::<Result<_, _>>();
        let all =
            |parse: fn(&str) -> Option<f64>| values.iter().map(|text| parse(text)).collect::<Option<_>>();
        let truth = || match values {
            [text] => text.to_ascii_lowercase().parse().map_err(|_| "needs true or false"),
            _ => Err("needs true or false"),
        };
        let compares = |kind| operator.strip_prefix(kind).and_then(orders);
        Ok(match (operator, compares("Numeric"), compares("Date")) {
            ("StringEquals", ..) => Self::Equals(patterns()?),
            ("StringEqualsIgnoreCase", ..) => Self::EqualsInAnyCase(patterns()?),
            ("StringLike", ..) => Self::Like(patterns()?),
            ("Bool", ..) => truth().and_then(|_| patterns()).map(Self::EqualsInAnyCase)?,
            ("Null", ..) => Self::Null(truth()?),
            ("IpAddress", ..) => Self::Address(
                values.iter().map(|text| network(text)).collect::<Option<_>>().ok_or("needs networks")?,
            ),
            (_, Some(orders), _) => Self::Number(orders, all(number).ok_or("needs numbers")?),
            (_, _, Some(orders)) => Self::Date(orders, all(date).ok_or("needs dates")?),
            _ => return Err("has an operator that XSAN does not evaluate"),
        })
    }

    fn passes(&self, caller: Option<&str>, value: &str) -> bool {
        let is_in_order = |orders: &[Ordering], bounds: &[f64], value: Option<f64>| {
            value.is_some_and(|value| bounds.iter().any(|bound| orders.contains(&value.total_cmp(bound))))
        };
        let any = |patterns: &[Pattern], is_same: &dyn Fn(&str) -> bool| {
            patterns.iter().filter_map(|pattern| pattern.for_caller(caller)).any(|text| is_same(&text))
        };
        match self {
            Self::Equals(patterns) => any(patterns, &|text| text == value),
            Self::EqualsInAnyCase(patterns) => {
                any(patterns, &|text| text.to_lowercase() == value.to_lowercase())
            }
            Self::Like(patterns) => patterns.iter().any(|pattern| pattern.matches(caller, value)),
            Self::Number(orders, bounds) => is_in_order(orders, bounds, number(value)),
            Self::Date(orders, bounds) => is_in_order(orders, bounds, date(value)),
            Self::Address(networks) => {
                value.parse::<IpAddr>().is_ok_and(|address| networks.iter().any(|net| net.contains(&address)))
            }
            Self::Null(is_absent) => !is_absent,
        }
    }
}

impl Condition {
    /// The error is the problem of the condition.
    pub fn new(
        operator: &str,
        key: &str,
        values: &[&str],
        has_variables: bool,
    ) -> Result<Self, &'static str> {
        let (name, tag) = key.split_at(key.find('/').map_or(key.len(), |slash| slash + 1));
        let name = name.to_ascii_lowercase();
        if !KEYS.contains(&name.as_str()) {
            return Err("has a key that XSAN does not evaluate");
        }
        let (set, operator) = operator.split_once(':').unwrap_or(("", operator));
        let plain = operator.strip_suffix("IfExists").unwrap_or(operator);
        let positive = match plain {
            "StringNotEquals"
            | "StringNotEqualsIgnoreCase"
            | "StringNotLike"
            | "NumericNotEquals"
            | "DateNotEquals"
            | "NotIpAddress" => plain.replacen("Not", "", 1),
            _ => plain.to_owned(),
        };
        let (test, is_negated) = (Test::new(&positive, values, has_variables)?, positive != plain);
        let needs_all = match set {
            "" => is_negated,
            "ForAllValues" => true,
            "ForAnyValue" => false,
            _ => return Err("has an operator that XSAN does not evaluate"),
        };
        let passes_if_absent = match test {
            Test::Null(is_absent) => is_absent,
            _ => needs_all || plain != operator,
        };
        Ok(Self { key: name + tag, test, is_negated, needs_all, passes_if_absent })
    }

    /// `None`: its fact is not known yet.
    pub fn holds(&self, caller: Option<&str>, facts: &dyn Facts) -> Option<bool> {
        let values = match self.key.as_str() {
            "aws:username" | "aws:userid" => Vec::from_iter(caller.map(str::to_owned)),
            key => facts.values(key)?,
        };
        let passes = |value: &String| self.test.passes(caller, value) != self.is_negated;
        Some(match (values.is_empty(), self.needs_all) {
            (true, _) => self.passes_if_absent,
            (false, true) => values.iter().all(passes),
            (false, false) => values.iter().any(passes),
        })
    }

    /// Whether any request for this action can have its fact.
    fn is_about(&self, action: Action) -> bool {
        match self.key.split('/').next().unwrap_or_default() {
            "s3:existingobjecttag" => action.sees_object(),
            "s3:requestobjecttag" | "s3:requestobjecttagkeys" => action.name().starts_with("PutObject"),
            "s3:prefix" | "s3:delimiter" | "s3:max-keys" => {
                matches!(action, Action::ListBucket | Action::ListBucketVersions)
            }
            _ => true,
        }
    }

    /// Returns its key and its problem, if it cannot do what it says. `named` has the actions of each name in its statement.
    pub fn flaw(&self, allows: bool, named: &[Vec<Action>]) -> Option<(&str, String)> {
        let is_void = |actions: &&Vec<Action>| !actions.iter().any(|action| self.is_about(*action));
        // Manuals list further actions beside those of a condition. That is harmless if they get no right by it.
        let widens = if allows { self.is_negated } else { !self.passes_if_absent };
        let void = named.iter().find(is_void).filter(|_| widens || named.iter().all(|one| is_void(&one)));
        let problem = match (&self.test, self.key == "aws:sourceip") {
            (Test::Address(_), false) => "is no address".to_owned(),
            (Test::Equals(texts) | Test::EqualsInAnyCase(texts) | Test::Like(texts), true)
                if texts.iter().any(Pattern::has_slash) =>
            {
                "needs IpAddress or NotIpAddress for a network".to_owned()
            }
            _ => format!("is no fact of s3:{}", void?.first()?.name()),
        };
        Some((&self.key, problem))
    }

    /// Whether only known callers can meet it: named keys, or the hosts of small networks.
    pub fn names_callers(&self) -> bool {
        let is_small =
            |network: &IpNet| network.prefix_len() >= if network.addr().is_ipv4() { 8 } else { 32 };
        let is_narrow = match (self.key.as_str(), &self.test) {
            ("aws:sourceip", Test::Address(networks)) => networks.iter().all(is_small),
            ("aws:username" | "aws:userid", Test::Equals(names) | Test::Like(names)) => {
                names.iter().all(Pattern::is_fixed)
            }
            _ => false,
        };
        is_narrow && !self.is_negated && !self.passes_if_absent
    }
}

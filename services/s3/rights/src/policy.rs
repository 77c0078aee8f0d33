//! The policy of a bucket or of a key, in the language of AWS: its parser, and the match of one statement.

use crate::action::{self, Action};
use crate::condition::Condition;
use crate::decision::{Caller, Question};
use crate::json::Json;
use crate::pattern::{self, Pattern};

/// Largest policy, as at AWS.
pub const POLICY_BYTES_MAX: usize = 20 << 10;
/// Largest policy of a key without its white space, as for a managed one at AWS. Every node holds all of them.
const KEY_POLICY_BYTES_MAX: usize = 6 << 10;
/// Most resources and values of conditions together. Each request may be compared with all of them.
const TEXTS_MAX: usize = 500;
const VERSION: &str = "2012-10-17";
/// The version of a policy that names none. It has no variables.
const FIRST_VERSION: &str = "2008-10-17";
const LIST_BUCKETS: &str = "s3:ListAllMyBuckets";
/// The manual of Tempo has it. It is no action, also at AWS.
const LIST_OBJECTS: &str = "s3:ListObjects";
const RESOURCE_START: &str = "arn:aws:s3:::";
/// Characters of the policy's own text that an error shows.
const QUOTE_CHARS: usize = 80;

/// Why a policy is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{element} {problem}")]
pub struct PolicyError {
    element: String,
    problem: String,
}

fn wrong(element: &str, text: &str, problem: &str) -> PolicyError {
    let quote = String::from_iter(text.chars().take(QUOTE_CHARS));
    let element = if text.is_empty() { element.to_owned() } else { format!("{element} {quote:?}") };
    PolicyError { element, problem: problem.to_owned() }
}

#[derive(Clone, Debug)]
pub struct Policy {
    pub(crate) statements: Vec<Statement>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    Anyone,
    /// The name or id of a key.
    Key(String),
    /// All keys that this user has created.
    User(String),
}

/// The items of an element, or with `is_negated` those of its twin with `Not`.
#[derive(Clone, Debug)]
struct Listed<T> {
    items: Vec<T>,
    is_negated: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Statement {
    pub allows: bool,
    principals: Listed<Principal>,
    actions: Vec<Action>,
    /// As `BUCKET` or `BUCKET/KEY`.
    resources: Listed<Pattern>,
    conditions: Vec<Condition>,
    /// The first of its parts that cannot do what it says.
    flaw: Option<PolicyError>,
}

/// The fields of an object. Each must be known, and appear once.
struct Fields<'a>(&'a [(String, Json)]);

impl<'a> Fields<'a> {
    fn of(json: &'a Json, what: &str, known: &[&str]) -> Result<Self, PolicyError> {
        let fields = json.fields().ok_or_else(|| wrong(what, "", "is no JSON object"))?;
        for (index, (name, _)) in fields.iter().enumerate() {
            if !known.contains(&name.as_str()) {
                return Err(wrong("the element", name, &format!("is not known in {what}")));
            } else if fields[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(wrong("the element", name, "is repeated"));
            }
        }
        Ok(Self(fields))
    }

    fn get(&self, name: &str) -> Option<&'a Json> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, value)| value)
    }

    fn text(&self, name: &str) -> Result<Option<&'a str>, PolicyError> {
        match self.get(name) {
            None => Ok(None),
            Some(Json::Text(text)) => Ok(Some(text)),
            Some(_) => Err(wrong(name, "", "is no text")),
        }
    }

    /// Returns the element or its twin, and whether it is the twin.
    fn either(&self, name: &str) -> Result<(&'a Json, bool), PolicyError> {
        match (self.get(name), self.get(&format!("Not{name}"))) {
            (Some(value), None) => Ok((value, false)),
            (None, Some(value)) => Ok((value, true)),
            _ => Err(wrong("a statement", "", &format!("needs either {name} or Not{name}"))),
        }
    }
}

fn texts<'a>(element: &str, json: &'a Json) -> Result<Vec<&'a str>, PolicyError> {
    json.texts().ok_or_else(|| wrong(element, "", "needs a text, or a list of texts"))
}

fn principal(text: &str) -> Result<Principal, PolicyError> {
    let arn = text.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(':'));
    let key = arn.map_or(Some(text), |(_, name)| name.strip_prefix("user/"));
    match (arn, key) {
        (None, Some("*")) => Ok(Principal::Anyone),
        (Some((user, "root")), _) if !user.is_empty() && !user.contains('*') => {
            Ok(Principal::User(user.to_owned()))
        }
        (_, Some(key)) if !key.is_empty() && !key.contains(['*', ':', '/']) => {
            Ok(Principal::Key(key.to_owned()))
        }
        _ => Err(wrong(
            "the principal",
            text,
            "is neither *, arn:aws:iam:::user/KEY nor arn:aws:iam::USER:root",
        )),
    }
}

fn principals(json: &Json) -> Result<Vec<Principal>, PolicyError> {
    if matches!(json, Json::Text(text) if text == "*") {
        return Ok(vec![Principal::Anyone]);
    }
    let kinds = Fields::of(json, "a principal", &["AWS", "CanonicalUser"])?.0;
    let names = kinds.iter().map(|(kind, names)| texts(kind, names)).collect::<Result<Vec<_>, _>>()?;
    let all: Vec<_> = names.into_iter().flatten().map(principal).collect::<Result<_, _>>()?;
    if all.is_empty() { Err(wrong("a principal", "", "is empty")) } else { Ok(all) }
}

/// The name of an action as patterns in lower case match it.
fn in_policy(name: &str) -> String {
    format!("s3:{}", name.to_ascii_lowercase())
}

/// Whether an action, such as `ec2:CreateVolume`, is one of another service than S3.
fn is_of_other_service(action: &str) -> bool {
    action.split_once(':').is_some_and(|(service, _)| !pattern::matches(&service.to_ascii_lowercase(), "s3"))
}

fn actions(texts: &[&str], is_negated: bool) -> Result<Vec<Action>, PolicyError> {
    let known = Vec::from_iter(Action::ALL.iter().map(|action| in_policy(action.name())));
    let unused = Vec::from_iter(action::UNUSED.iter().map(|name| in_policy(name)));
    let patterns = Vec::from_iter(texts.iter().map(|text| text.to_ascii_lowercase()));
    // A misspelt action in a denial would protect nothing.
    let is_unknown = |text: &&String| !known.iter().chain(&unused).any(|name| pattern::matches(text, name));
    if let Some(unknown) = patterns.iter().find(is_unknown) {
        return Err(wrong("the action", unknown, "is not known"));
    }
    let is_meant = |name: &String| patterns.iter().any(|text| pattern::matches(text, name)) != is_negated;
    Ok(Action::ALL.iter().zip(&known).filter(|(_, name)| is_meant(name)).map(|(action, _)| *action).collect())
}

/// A grant of everything but a bucket itself would give all its objects.
fn flaw_of_exceptions(actions: &[Action], exceptions: &[Pattern]) -> Option<PolicyError> {
    let problem = format!("excepts no object; it needs {RESOURCE_START}BUCKET/*");
    (actions.iter().any(|action| action.is_about_object()) && !exceptions.iter().any(Pattern::names_objects))
        .then(|| wrong("NotResource", "", &problem))
}

/// The terms of all statements of one policy.
struct Parser<'a> {
    /// `None`: the policy is that of a key.
    bucket: Option<&'a str>,
    /// Whether any bucket in a resource stands for this one.
    is_stored: bool,
    has_variables: bool,
    text_count: usize,
    /// The account or user of AWS that the key stands for.
    holder: Option<String>,
}

impl Parser<'_> {
    fn counted<'a>(&mut self, element: &str, json: &'a Json) -> Result<Vec<&'a str>, PolicyError> {
        let texts = texts(element, json)?;
        self.text_count += texts.len();
        if self.text_count > TEXTS_MAX {
            return Err(wrong("the policy", "", &format!("has more than {TEXTS_MAX} resources and values")));
        }
        Ok(texts)
    }

    fn resource(&self, text: &str) -> Result<Pattern, PolicyError> {
        let path = text.strip_prefix(RESOURCE_START).or((text == "*").then_some(text));
        let bucket = self.bucket.unwrap_or_default();
        let is_here =
            |path: &&str| self.bucket.is_none() || pattern::matches(pattern::bucket_of(path), bucket);
        let elsewhere = || wrong("the resource", text, &format!("is not below {RESOURCE_START}{bucket}"));
        let renamed = path
            .filter(|_| self.is_stored)
            .map(|path| format!("{bucket}{}", path.find('/').map_or("", |slash| &path[slash..])));
        Pattern::new(path.filter(is_here).or(renamed.as_deref()).ok_or_else(elsewhere)?, self.has_variables)
            .map_err(|problem| wrong("the resource", text, problem))
    }

    fn conditions(&mut self, json: &Json) -> Result<Vec<Condition>, PolicyError> {
        let (mut all, no_object) =
            (Vec::new(), || wrong("Condition", "", "needs an object for each operator"));
        for (operator, keys) in json.fields().ok_or_else(no_object)? {
            for (key, values) in keys.fields().filter(|keys| !keys.is_empty()).ok_or_else(no_object)? {
                let values = self.counted("a condition", values)?;
                let condition = Condition::new(operator, key, &values, self.has_variables);
                all.push(
                    condition
                        .map_err(|problem| wrong("the condition", &format!("{operator} {key}"), problem))?,
                );
            }
        }
        Ok(all)
    }

    fn principals(&mut self, fields: &Fields<'_>, allows: bool) -> Result<Listed<Principal>, PolicyError> {
        if self.bucket.is_none() {
            // The manuals of Loki and rclone name one account or user at AWS. The key takes its place.
            // Without an account, that would be another key of this cluster.
            let is_holder = |json: &Json| {
                let names =
                    Fields::of(json, "a principal", &["AWS"]).ok().and_then(|all| all.get("AWS")?.texts());
                let is_it = |name: &str| {
                    name.strip_prefix("arn:aws:iam::").is_some_and(|account| !account.starts_with(':'))
                        && self.holder.get_or_insert_with(|| name.to_owned()) == name
                };
                allows && names.is_some_and(|names| names.into_iter().all(is_it))
            };
            return match fields.get("NotPrincipal").is_none() && fields.get("Principal").is_none_or(is_holder)
            {
                true => Ok(Listed { items: Vec::new(), is_negated: true }),
                false => {
                    Err(wrong("a statement", "", "names other callers than the key; remove its principal"))
                }
            };
        }
        let (named, is_negated) = fields.either("Principal")?;
        if allows && is_negated {
            return Err(wrong("NotPrincipal", "", "is allowed only with Deny"));
        }
        Ok(Listed { items: principals(named)?, is_negated })
    }

    /// `None`: it gives a key only rights in other services.
    fn statement(&mut self, json: &Json) -> Result<Option<Statement>, PolicyError> {
        let known = [
            "Sid",
            "Effect",
            "Principal",
            "NotPrincipal",
            "Action",
            "NotAction",
            "Resource",
            "NotResource",
            "Condition",
        ];
        let fields = Fields::of(json, "a statement", &known)?;
        let allows = match fields.text("Effect")? {
            Some("Allow") => true,
            Some("Deny") => false,
            _ => return Err(wrong("Effect", "", "must be Allow or Deny")),
        };
        let principals = self.principals(&fields, allows)?;
        let (named, is_negated) = fields.either("Action")?;
        let mut named = texts("Action", named)?;
        let (paths, are_others) = fields.either("Resource")?;
        let mut paths = self.counted("Resource", paths)?;
        // Manuals also grant rights in other services. Leaving these out never allows more.
        let is_left_out = |text: &&str| is_of_other_service(text) || *text == LIST_OBJECTS;
        if self.bucket.is_none() && allows && !is_negated && named.iter().any(is_left_out) {
            named.retain(|text| !is_left_out(text));
            paths.retain(|text| are_others || !text.starts_with("arn:") || text.starts_with(RESOURCE_START));
            if named.is_empty() {
                return Ok(None);
            }
        }
        if self.bucket.is_none()
            && !allows
            && !is_negated
            && named.iter().any(|text| text.eq_ignore_ascii_case(LIST_BUCKETS))
        {
            return Err(wrong(
                "the action",
                LIST_BUCKETS,
                "cannot be denied; a key lists only its own buckets",
            ));
        }
        let items = paths.into_iter().map(|text| self.resource(text)).collect::<Result<_, _>>()?;
        let resources = Listed { items, is_negated: are_others };
        let conditions =
            fields.get("Condition").map(|json| self.conditions(json)).transpose()?.unwrap_or_default();
        let mut actions = actions(&named, is_negated)?;
        let of_names =
            named.iter().map(|text| self::actions(&[text], false)).collect::<Result<Vec<_>, _>>()?;
        let of_names = if is_negated { vec![actions.clone()] } else { of_names };
        let flaw = match (is_negated, are_others) {
            (false, false) => self.flaw(&named, &of_names, &resources.items),
            (_, true) if allows => flaw_of_exceptions(&actions, &resources.items),
            _ => None,
        };
        let of_names = Vec::from_iter(of_names.into_iter().filter(|actions| !actions.is_empty()));
        let flaw = flaw.or_else(|| {
            let (key, problem) = conditions.iter().find_map(|one| one.flaw(allows, &of_names))?;
            Some(wrong("the key of the condition", key, &problem))
        });
        if !allows && !is_negated {
            // As in MinIO. At AWS, `versionId=null` passes a denial of `GetObject`.
            actions.extend(actions.clone().into_iter().map(Action::of_version));
        }
        Ok(Some(Statement { allows, principals, actions, resources, conditions, flaw }))
    }

    /// A denial of `DeleteObject` on the bucket itself would protect nothing. A wildcard needs only one action that applies.
    fn flaw(&self, names: &[&str], actions: &[Vec<Action>], resources: &[Pattern]) -> Option<PolicyError> {
        let has_objects = resources.iter().any(Pattern::names_objects);
        let has_bucket = resources.iter().any(|resource| match self.bucket {
            Some(bucket) => resource.matches(None, bucket),
            None => !resource.has_slash(),
        });
        let applies = |action: &Action| if action.is_about_object() { has_objects } else { has_bucket };
        names.iter().zip(actions).find_map(|(text, meant)| {
            let keys = if meant.first()?.is_about_object() { "/*" } else { "" };
            let problem = format!(
                "applies to no resource of its statement; it needs {RESOURCE_START}{}{keys}",
                self.bucket.unwrap_or("BUCKET")
            );
            (!meant.iter().any(applies)).then(|| wrong("the action", text, &problem))
        })
    }
}

impl Policy {
    /// Parses the policy of a bucket.
    pub fn parse(bucket: &str, text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(Some(bucket), text, false)
    }

    /// Parses a policy that a bucket has already. The copy of a bucket, as in a rehearsal, has another name than in its policy.
    pub fn parse_stored(bucket: &str, text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(Some(bucket), text, true)
    }

    /// Parses the policy of a key. Its statements are about that key, and may name any bucket.
    pub fn parse_of_key(text: &str) -> Result<Self, PolicyError> {
        Self::read(None, text.as_bytes(), false)
    }

    /// Checks the policy of a new key, and returns it without white space. `may_have`: whether the key can use a bucket.
    pub fn admit_for_key(text: &str, may_have: impl Fn(&str) -> bool) -> Result<String, PolicyError> {
        let policy = Self::parse_of_key(text)?;
        policy.check_effect(|_| false)?;
        let grants = policy.statements.iter().filter(|one| one.allows && !one.resources.is_negated);
        let mut buckets = grants.flat_map(|one| &one.resources.items).filter_map(Pattern::only_bucket);
        let mut all = policy.statements.iter().flat_map(|one| &one.resources.items);
        if let Some(bucket) =
            buckets.find(|bucket| !may_have(bucket)).or(all.find_map(Pattern::impossible_bucket))
        {
            return Err(wrong("the bucket", bucket, "has no valid name that a pattern of the key matches"));
        } else if policy.statements.is_empty() {
            return Err(wrong("the policy", "", "has no statement about S3"));
        }
        let json: serde_json::Value = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| wrong("the policy", "", &format!("is no JSON: {error}")))?;
        let too_long =
            format!("has more than {KEY_POLICY_BYTES_MAX} bytes without white space; use wildcards");
        Some(json.to_string())
            .filter(|text| text.len() <= KEY_POLICY_BYTES_MAX)
            .ok_or_else(|| wrong("the policy", "", &too_long))
    }

    /// Whether the policy of the key `name` allows anything in a bucket.
    pub fn reaches(&self, name: &str, bucket: &str) -> bool {
        let is_it = |resource: &Pattern| {
            resource
                .for_caller(Some(name))
                .is_some_and(|path| pattern::matches(pattern::bucket_of(&path), bucket))
        };
        let mut grants = self.statements.iter().filter(|one| one.allows && !one.actions.is_empty());
        grants.any(|one| one.resources.is_negated || one.resources.items.iter().any(is_it))
    }

    /// Whether the policy of the key `name` lets some request get an object.
    pub fn may_get(&self, name: &str, bucket: &str, key: &str) -> bool {
        let resource = format!("{bucket}/{key}");
        let mut about = self.statements.iter().filter(|one| {
            one.actions.contains(&Action::GetObject)
                && one.resources.has(|pattern| pattern.matches(Some(name), &resource))
        });
        about.clone().any(|one| one.allows) && about.all(|one| one.allows || !one.conditions.is_empty())
    }

    fn read(bucket: Option<&str>, text: &[u8], is_stored: bool) -> Result<Self, PolicyError> {
        if text.len() > POLICY_BYTES_MAX {
            return Err(wrong("the policy", "", &format!("has more than {POLICY_BYTES_MAX} bytes")));
        }
        let json = serde_json::from_slice(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text));
        let json: Json = json.map_err(|error| wrong("the policy", "", &format!("is no JSON: {error}")))?;
        let fields = Fields::of(&json, "the policy", &["Version", "Id", "Statement"])?;
        let has_variables = match fields.text("Version")? {
            Some(VERSION) => true,
            None | Some(FIRST_VERSION) => false,
            Some(other) => return Err(wrong("the version", other, &format!("is not {VERSION}"))),
        };
        let listed = fields.get("Statement").map(Json::items).filter(|items| !items.is_empty());
        let listed = listed.ok_or_else(|| wrong("the policy", "", "has no statement"))?;
        let mut parser = Parser { bucket, is_stored, has_variables, text_count: 0, holder: None };
        let statements = listed.iter().filter_map(|json| parser.statement(json).transpose());
        Ok(Self { statements: statements.collect::<Result<_, _>>()? })
    }

    /// Refuses a statement that cannot do what it says. `is_foreign`: whether a tenant's prefix keeps a principal out.
    ///
    /// It is no part of parsing, because a stored policy that failed to parse would refuse all requests.
    pub fn check_effect(&self, is_foreign: impl Fn(&Principal) -> bool) -> Result<(), PolicyError> {
        self.statements.iter().try_for_each(|statement| {
            let mut granted = statement.principals.items.iter().filter(|_| statement.allows);
            match granted.find(|principal| is_foreign(principal)) {
                Some(Principal::Key(name) | Principal::User(name)) => Err(wrong(
                    "the principal",
                    name,
                    "belongs to a tenant, who reaches only buckets with its own prefix",
                )),
                _ => statement.flaw.clone().map_or(Ok(()), Err),
            }
        })
    }

    /// Refuses the denial for a misspelt key, which would protect nothing. A stored one may outlast its key.
    pub fn check_denied_keys(&self, exists: impl Fn(&str) -> bool) -> Result<(), PolicyError> {
        let denials = self.statements.iter().filter(|one| !one.allows && !one.principals.is_negated);
        denials.flat_map(|one| &one.principals.items).try_for_each(|principal| match principal {
            Principal::Key(name) if !exists(name) => {
                Err(wrong("the principal", name, "is no key of this cluster"))
            }
            _ => Ok(()),
        })
    }

    /// Whether it allows something to callers that it does not name.
    pub fn is_public(&self) -> bool {
        self.statements.iter().any(Statement::is_public)
    }
}

impl Principal {
    fn is(&self, caller: Option<&Caller<'_>>) -> bool {
        match self {
            Self::Anyone => true,
            Self::Key(name) => caller.is_some_and(|caller| caller.name == name || caller.access_key == name),
            Self::User(name) => caller.is_some_and(|caller| caller.user == name),
        }
    }
}

impl<T> Listed<T> {
    fn has(&self, is_it: impl FnMut(&T) -> bool) -> bool {
        self.items.iter().any(is_it) != self.is_negated
    }
}

impl Statement {
    pub fn is_public(&self) -> bool {
        self.allows
            && self.principals.items.contains(&Principal::Anyone)
            && !self.conditions.iter().any(Condition::names_callers)
    }

    /// Whether it names the caller and the action.
    pub fn is_about(&self, question: &Question<'_>) -> bool {
        self.actions.contains(&question.action)
            && self.principals.has(|principal| principal.is(question.caller.as_ref()))
    }

    /// `None`: that depends on facts that are not known yet.
    pub fn applies(&self, question: &Question<'_>, resource: &str) -> Option<bool> {
        let name = question.caller.map(|caller| caller.name);
        if !self.is_about(question) || !self.resources.has(|pattern| pattern.matches(name, resource)) {
            return Some(false);
        }
        let mut applies = Some(true);
        for condition in &self.conditions {
            match condition.holds(name, question.facts) {
                Some(false) => return Some(false),
                holds => applies = applies.and(holds),
            }
        }
        applies
    }
}

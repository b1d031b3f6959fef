//! Chooses the key and the expiry of an item.

use super::mongodb::key_digits;
use super::tree::Json;
use crate::lines::{Expiry, Record, UNIX_TIMES, unbase64};
use crate::options::{Allow, InputOptions, LoadFormat};
use crate::sink::{Sink, Stop};
use std::cell::Cell;
use std::time::{Duration, SystemTime};

const YEAR: Duration = Duration::from_secs(31_557_600);
const NO_TIME: &str = "the field with the expiry has another type than its database needs";
const FAR: &str = "the expiry is over 500 years ahead; is it in milliseconds?";
const OLD: &str = "the expiry is over five years ago, so DynamoDB ignores it";
const EARLY: &str =
    "the expiry is too small for a Unix time; for the seconds that are left, use --ttl-field";

pub(super) struct Items<'a> {
    pub(super) options: &'a InputOptions,
    key_fields: Vec<&'a str>,
    is_first: Cell<bool>,
    /// Whether an item had the field with the expiry.
    has_expiry: Cell<bool>,
}

impl<'a> Items<'a> {
    pub(super) fn new(options: &'a InputOptions) -> Result<Self, Stop> {
        let is_cqlsh = options.format == LoadFormat::Cqlsh;
        let columns = options.key_column.iter().filter(|_| is_cqlsh);
        let mut key_fields = Vec::from_iter(columns.chain(&options.key_field).map(String::as_str));
        let problem = match options.format {
            LoadFormat::Consul if options.require_items() => "Consul's keys have no fields",
            LoadFormat::Cqlsh if options.quotes.is_some() || options.literal => {
                "--quotes and --literal are for other CSV"
            }
            _ if !is_cqlsh && options.require_csv() => {
                "--key-column, --value-column, --whole-row, --delimiter and --quotes are for CSV; use --key-field"
            }
            _ => "",
        };
        if !problem.is_empty() {
            return Err(Stop::Usage(problem.to_owned()));
        }
        if key_fields.is_empty()
            && matches!(options.format, LoadFormat::Mongodb | LoadFormat::Couchdb)
        {
            key_fields.push("_id");
        }
        Ok(Self { options, key_fields, is_first: Cell::new(true), has_expiry: Cell::new(false) })
    }

    pub(super) fn describe(&self) -> String {
        let fields = Vec::from_iter(self.key_fields.iter().map(|name| format!("`{name}`")));
        let separator = self.separator();
        if fields.is_empty() { String::new() } else { format!("; key: {}", fields.join(separator)) }
    }

    fn separator(&self) -> &str {
        self.options.key_separator.as_deref().unwrap_or("/")
    }

    pub(super) fn load(&self, item: &Json, line: u64, sink: &mut dyn Sink) -> Result<(), Stop> {
        let is_first = self.is_first.replace(false);
        let key = self.key(item).map_err(|problem| match is_first {
            true => Stop::Usage(problem),
            false => Stop::Record(problem),
        })?;
        let expiry = self.expiry(item).map_err(|stop| stop.with_key(&key))?;
        let value = match self.options.value_column.as_deref().map(|name| field_of(item, name)) {
            Some(Ok(Json::Text(text))) => text.clone(),
            Some(other) => other.map_err(Stop::Usage)?.to_string(),
            None => item.to_string(),
        };
        sink.record(line, Record { expiry, ..Record::new(key.into(), value.into()) })
    }

    /// Call it after the last item.
    pub(super) fn finish(&self) -> Result<(), Stop> {
        match self.options.expires_field.as_ref().or(self.options.ttl_field.as_ref()) {
            Some(name) if !(self.is_first.get() || self.has_expiry.get()) => {
                self.options.doubt(Allow::LostExpiries, &format!("no item has the field `{name}`"))
            }
            _ => Ok(()),
        }
    }

    fn key(&self, item: &Json) -> Result<Vec<u8>, String> {
        let Some((last, leading)) = self.key_fields.split_last() else {
            return Err(format!("name each field of the key with --key-field; {}", fields(item)));
        };
        let (mut key, separator) = (Vec::new(), self.separator().as_bytes());
        for name in leading {
            let part = [&key_part(item, name, self.options.format)?[..], separator].concat();
            // Otherwise two items could get one key.
            if part.windows(separator.len()).rev().skip(1).any(|it| it == separator) {
                let separator = self.separator();
                return Err(format!(
                    "`{name}` contains `{separator}`; choose another --key-separator, and load all items again"
                ));
            }
            key.extend(part);
        }
        key.extend(key_part(item, last, self.options.format)?);
        if key.is_empty() { Err(format!("the key, in `{last}`, is empty")) } else { Ok(key) }
    }

    fn expiry(&self, item: &Json) -> Result<Option<Expiry>, Stop> {
        let InputOptions { expires_field, expires_after, ttl_field, format, .. } = self.options;
        let Some(name) = expires_field.as_ref().or(ttl_field.as_ref()) else {
            return Ok(expires_after.map(Expiry::After));
        };
        let is_set =
            |it: &&Json| !it.is("null") && !matches!(it, Json::Text(text) if text.is_empty());
        let field = item.at(name).inspect(|_| self.has_expiry.set(true));
        let Some(value) = field.filter(is_set) else { return Ok(None) };
        let seconds = || match value {
            Json::Text(text) | Json::Literal(text) => {
                text.parse::<f64>().ok().filter(|it| it.is_finite())
            }
            _ => None,
        };
        // Far enough to be in the future, and near enough to be added to any time.
        let duration = |seconds: f64| Duration::from_secs_f64(seconds.clamp(0.0, 1e11));
        if ttl_field.is_some() {
            let ttl = seconds()
                .filter(|it| *it >= 0.0)
                .ok_or(format!("`{name}` is not a number of seconds"))?;
            if UNIX_TIMES.start <= ttl {
                return Err(format!("`{name}` looks like a Unix time; use --expires-field").into());
            }
            return Ok(Some(duration(ttl)).filter(|it| !it.is_zero()).map(Expiry::After));
        }
        let in_seconds = || seconds().map(|it| SystemTime::UNIX_EPOCH + duration(it));
        let date = |it: &Json| {
            if let Json::Date(text) = it { tombolo_text::parse_time(text).ok() } else { None }
        };
        let time = match (format, value) {
            (LoadFormat::Dynamodb, Json::Literal(_)) => in_seconds(),
            (LoadFormat::Dynamodb, _) => None,
            (LoadFormat::Mongodb, Json::Array(items)) => items.iter().filter_map(date).min(),
            (LoadFormat::Mongodb, _) => date(value),
            (_, Json::Text(text)) if seconds().is_none() => Some(
                tombolo_text::parse_time(text).map_err(|problem| format!("`{name}`: {problem}"))?,
            ),
            _ => in_seconds(),
        };
        let now = SystemTime::now();
        let is_early = seconds().is_some_and(|seconds| seconds < UNIX_TIMES.start);
        let problem = match time.map(|time| time + expires_after.unwrap_or_default()) {
            None => NO_TIME,
            Some(time) if now + 500 * YEAR < time => FAR,
            Some(time) if *format == LoadFormat::Dynamodb && time + 5 * YEAR < now => OLD,
            Some(_) if is_early => EARLY,
            Some(time) => return Ok(Some(Expiry::At(time.max(SystemTime::UNIX_EPOCH)))),
        };
        self.options.doubt(Allow::LostExpiries, problem).map(|()| None)
    }
}

fn key_part(item: &Json, name: &str, format: LoadFormat) -> Result<Vec<u8>, String> {
    let value = field_of(item, name)?;
    // MongoDB's binary values keep their wrapper.
    let wrapped = value.at("$binary.base64");
    match wrapped.unwrap_or(value) {
        Json::Text(text) | Json::Binary(text)
            if wrapped.is_some() || matches!(value, Json::Binary(_)) =>
        {
            unbase64(text).map(Vec::from).map_err(|it| format!("`{name}` is not base64: {it}"))
        }
        null if null.is("null") => {
            Err(format!("`{name}` is null, so it cannot be part of the key"))
        }
        Json::Literal(number) if format == LoadFormat::Mongodb => {
            key_digits(number).map(String::into_bytes).ok_or_else(|| {
                format!("`{name}` is the double {number}, whose exact digits are unknown; choose another --key-field")
            })
        }
        Json::Text(text) | Json::Literal(text) | Json::Date(text) | Json::Binary(text) => {
            Ok(text.clone().into_bytes())
        }
        Json::Array(_) => Err(format!("`{name}` is an array, so it cannot be part of the key")),
        object @ Json::Object(_) => Err(format!(
            "`{name}` is an object; name its parts, as in --key-field {name}.NAME; {}",
            fields(object)
        )),
    }
}

fn field_of<'a>(item: &'a Json, name: &str) -> Result<&'a Json, String> {
    item.at(name).ok_or_else(|| format!("the item has no field `{name}`; {}", fields(item)))
}

fn fields(item: &Json) -> String {
    let names = item.members().iter().map(|(name, _)| name.as_str());
    format!("its fields are {}", crate::layout::show(names))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{export, source::Source};
    use clap::{Args, FromArgMatches};

    impl Sink for Option<Expiry> {
        fn detected(&mut self, _: &str) -> Result<(), Stop> {
            Ok(())
        }

        fn record(&mut self, _: u64, record: Record) -> Result<(), Stop> {
            *self = record.expiry;
            Ok(())
        }
    }

    #[test]
    fn each_system_states_an_expiry_in_its_way() {
        let at =
            |seconds| Ok(Some(Expiry::At(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))));
        let after = |seconds| Ok(Some(Expiry::After(Duration::from_secs(seconds))));
        let (dynamodb, mongodb) =
            ("dynamodb --expires-field t", "mongodb --expires-field t --expires-after 1h");
        for (flags, field, expected) in [
            (dynamodb, r#"{"N":"9000000000"}"#, at(9_000_000_000)),
            (dynamodb, r#"{"N":"0"}"#, Err(OLD)),
            (dynamodb, r#"{"N":"1800000000000"}"#, Err(FAR)),
            (dynamodb, r#"{"S":"9000000000"}"#, Err(NO_TIME)),
            (mongodb, r#"{"$date":"1970-01-01T00:01:00Z"}"#, at(3660)),
            (mongodb, r#"[{"$date":9000},1,{"$date":{"$numberLong":"2000"}}]"#, at(3602)),
            (mongodb, r#""2020-01-01""#, Err(NO_TIME)),
            (mongodb, "null", Ok(None)),
            ("json --expires-field t", r#""1970-01-01 01:00:07.000+0100""#, at(7)),
            ("json --expires-field other", "1", Err("no item has the field `other`")),
            ("json --expires-field t", "3600", Err(EARLY)),
            ("json --expires-field t --allow lost-expiries", "0", Ok(None)),
            ("json --ttl-field t", "1800000000", Err("use --expires-field")),
            ("json --ttl-field t", r#""60""#, after(60)),
            ("json --ttl-field t", "0", Ok(None)),
            ("json --expires-after 1m", "0", after(60)),
        ] {
            let command = InputOptions::augment_args(clap::Command::new("load"));
            let words = format!("load --key-field k --format {flags}");
            let options =
                InputOptions::from_arg_matches(&command.get_matches_from(words.split(' ')))
                    .unwrap();
            let key = if flags == dynamodb { r#"{"N":"1"}"# } else { "1" };
            let text = format!(r#"{{"k":{key},"t":{field}}}"#);
            let mut found = None;
            let mut source = Source::new(std::io::Cursor::new(text));
            match (export::read(&mut source, &options, &mut found), expected) {
                (Ok(()), Ok(expiry)) => assert_eq!(found, expiry, "{flags}: {field}"),
                (Err(Stop::Record(problem)), Err(cause)) if problem.contains(cause) => {}
                other => panic!("{flags}: {field}: {other:?}"),
            }
        }
    }
}

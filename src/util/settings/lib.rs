//! Declares the settings of a crate: name, type, default, bounds and help text of each key.
//!
//! ```
//! use std::time::Duration;
//! use tombolo_settings::{MIB, defaults, duration, integer, settings};
//!
//! settings! {
//!     /// Section `[cache]`.
//!     pub struct CacheConfig {
//!         /// Memory for cached blocks, per node.
//!         pub bytes: usize = integer(32 * MIB, MIB..=1024 * MIB),
//!         /// Longest time that a block stays in the cache.
//!         pub max_age: Duration = duration("5m", "1s"..="1day"),
//!     }
//! }
//!
//! assert_eq!(defaults::<CacheConfig>().max_age, Duration::from_secs(300));
//! ```
//!
//! The doc comment of a field is the help text of its key. A field without `=` is a section. The
//! example file and the reference page of the server's configuration are generated from these
//! structs. A struct can have a method that checks relations between keys and calls a [`Reporter`].
//! An integer with the word `bytes` in its name is a [`Kind::Size`].
//!
//! Not here: reading files, and checking values against their [`Kind`].

use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf, time::Duration};

pub use humantime::format_duration;
pub use toml::Value;

pub const KIB: i64 = 1 << 10;
pub const MIB: i64 = 1 << 20;
pub const GIB: i64 = 1 << 30;
pub const TIB: i64 = 1 << 40;

/// The memory budget where the machine's memory is unknown, and that of [`defaults`].
pub const FALLBACK_MEMORY_BYTES: i64 = GIB;

/// One configuration key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Dotted path; `nodes[].id` is the key `id` in each table of the list `nodes`.
    pub path: String,
    pub help: &'static str,
    pub kind: Kind,
    pub preset: Preset,
}

/// The values that a key accepts. Bounds are inclusive.
#[derive(Clone, Debug)]
pub enum Kind {
    /// Any string that is not empty.
    Text,
    /// A string that is never shown. A key must be long enough to be unguessable.
    Secret {
        min_bytes: usize,
    },
    /// 1..=`max` characters of `a-z`, `0-9` and `-`.
    Name {
        max: usize,
    },
    Choice(&'static [&'static str]),
    Bool,
    Integer {
        min: i64,
        max: i64,
    },
    /// A number of bytes, as an integer or with a unit, as in `"256MiB"`.
    Size {
        min: i64,
        max: i64,
    },
    Duration {
        min: Duration,
        max: Duration,
    },
    /// `HOST:PORT` to connect to.
    Address,
    /// `HOST:PORT` to bind; port 0 is allowed.
    Listen,
    /// A list of at least one [`Kind::Address`].
    Addresses,
    /// A list of names: `a-z`, `0-9`, `-` and `_`.
    Names,
    /// A list of host names, without ports.
    Hosts,
    /// A list of tables; the keys of the tables follow it.
    Tables,
}

/// The value of a key that is not set.
#[derive(Clone, Debug)]
pub enum Preset {
    /// None: the key must be set. The value is for the example file.
    Required(Value),
    Default(Value),
    /// Derived from other keys by the described rule.
    Derived(&'static str),
    /// None: the text describes the effect. The value is for the example file.
    Optional(&'static str, Value),
    Share(Share),
}

/// A part of the node's memory budget, `memory_bytes`.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    divisor: i64,
    bytes_max: Option<i64>,
}

impl Share {
    pub fn of(self, budget: i64) -> i64 {
        (budget / self.divisor).min(self.bytes_max.unwrap_or(i64::MAX))
    }

    pub fn describe(self) -> String {
        let bound = self.bytes_max.map(|bytes| format!(", at most {}", format_size(bytes)));
        format!("1/{} of memory_bytes{}", self.divisor, bound.unwrap_or_default())
    }
}

impl Kind {
    /// Describes the accepted values, as in "expected …".
    pub fn describe(&self) -> String {
        match self {
            Self::Text | Self::Secret { min_bytes: 1 } => "a non-empty string".into(),
            Self::Secret { min_bytes } => format!("a string of at least {min_bytes} bytes"),
            Self::Name { max } => format!("1 to {max} characters of a-z, 0-9 and -"),
            Self::Choice(words) => format!("one of {}", words.join(", ")),
            Self::Bool => "true or false".into(),
            Self::Integer { min, max } => format!("an integer from {min} to {max}"),
            Self::Size { min, max } => {
                format!("a size from {} to {}", format_size(*min), format_size(*max))
            }
            Self::Duration { min, max } => {
                format!("a duration from {} to {}", format_duration(*min), format_duration(*max))
            }
            Self::Address => "an address HOST:PORT".into(),
            Self::Listen => "an address HOST:PORT (port 0: any free port)".into(),
            Self::Addresses => "a list of at least one address HOST:PORT".into(),
            Self::Names => "a list of names of a-z, 0-9, - and _".into(),
            Self::Hosts => "a list of host names without ports".into(),
            Self::Tables => "a list of tables".into(),
        }
    }

    /// Returns `value` in the one spelling that [`Setting::read`] reads: a size as an integer, and a
    /// choice in lower case. Invalid values stay as they are.
    pub fn normalize(&self, value: Value) -> Value {
        let normalized = match (self, value.as_str()) {
            (Self::Size { min, max }, Some(text)) => {
                let bytes = tombolo_text::parse_size(text).ok().and_then(|it| it.try_into().ok());
                bytes.filter(|bytes| (*min..=*max).contains(bytes)).map(Value::Integer)
            }
            (Self::Choice(words), Some(text)) => {
                words.iter().find(|word| word.eq_ignore_ascii_case(text)).map(|&word| word.into())
            }
            _ => None,
        };
        normalized.unwrap_or(value)
    }

    /// A key of this kind. [`settings!`] adds its path and help text.
    pub fn key(self, preset: Preset) -> Key {
        Key { path: String::new(), help: "", kind: self, preset }
    }

    /// A key that must be set.
    pub fn required(self, example: impl Into<Value>) -> Key {
        self.key(Preset::Required(example.into()))
    }

    /// An optional key. `effect` describes what happens without it.
    pub fn optional(self, effect: &'static str, example: impl Into<Value>) -> Key {
        self.key(Preset::Optional(effect, example.into()))
    }

    /// A key with a default.
    pub fn with_default(self, default: impl Into<Value>) -> Key {
        self.key(Preset::Default(default.into()))
    }
}

/// A size with the largest unit that expresses it exactly.
fn format_size(bytes: i64) -> String {
    let units = [(TIB, "TiB"), (GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")];
    let unit = units.into_iter().find(|(unit, _)| bytes != 0 && bytes % unit == 0);
    unit.map_or_else(|| bytes.to_string(), |(unit, name)| format!("{}{name}", bytes / unit))
}

/// A number with a default.
pub fn integer(default: i64, range: RangeInclusive<i64>) -> Key {
    Kind::Integer { min: *range.start(), max: *range.end() }.with_default(default)
}

/// A size whose default is the memory budget divided by `divisor`, and at most `bytes_max`.
pub fn share(divisor: i64, bytes_max: Option<i64>, range: RangeInclusive<i64>) -> Key {
    Kind::Size { min: *range.start(), max: *range.end() }
        .key(Preset::Share(Share { divisor, bytes_max }))
}

/// A duration with a default.
///
/// # Panics
/// If a bound is not a duration.
pub fn duration(default: &str, range: RangeInclusive<&str>) -> Key {
    let bound = |text| humantime::parse_duration(text).expect("a bound is a duration");
    Kind::Duration { min: bound(range.start()), max: bound(range.end()) }.with_default(default)
}

/// Receives each violated relation between keys: the key, the problem, and the remedy.
pub type Reporter<'a> = dyn FnMut(&str, String, &str) + 'a;

/// Values by path, such as `raft.lease_reads` and `nodes[0].id`.
pub type Values = BTreeMap<String, Value>;

/// A type that a field of [`settings!`] can have.
pub trait Setting: Sized {
    /// Adds the keys below `path`. Single values have none.
    fn add_keys(_path: &str, _keys: &mut Vec<Key>) {}

    /// The value at `path`; `None` if it is missing or has another type.
    fn read(values: &Values, path: &str) -> Option<Self>;

    /// The list at `path`; by default, a list of tables.
    fn read_list(values: &Values, path: &str) -> Option<Vec<Self>> {
        Some((0..).map_while(|index| Self::read(values, &format!("{path}[{index}]"))).collect())
    }
}

/// Settings with the default of every key.
///
/// # Panics
/// If a key has no default, or one that does not match the type of its field.
pub fn defaults<T: Setting>() -> T {
    let mut keys = Vec::new();
    T::add_keys("", &mut keys);
    let default = |key: Key| match key.preset {
        Preset::Default(value) => Some((key.path, value)),
        Preset::Share(share) => Some((key.path, share.of(FALLBACK_MEMORY_BYTES).into())),
        Preset::Required(_) | Preset::Derived(_) | Preset::Optional(..) => None,
    };
    let values = keys.into_iter().filter_map(default).collect();
    T::read(&values, "").expect("each key has a default of its type")
}

/// Declares a struct of settings. See the crate's documentation.
#[macro_export]
macro_rules! settings {
    ($(#[$attribute:meta])* pub struct $name:ident {
        $($(#[doc = $help:literal])* pub $field:ident: $type:ty $(= $key:expr)?,)+
    }) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[doc = $help])* pub $field: $type,)+
        }

        impl $crate::Setting for $name {
            fn add_keys(path: &str, keys: &mut Vec<$crate::Key>) {
                $(
                    let path_of_field = $crate::join(path, stringify!($field));
                    $crate::add_field::<$type, _>(path_of_field, concat!($($help),*), [$($key)?], keys);
                )+
            }

            fn read(values: &$crate::Values, path: &str) -> Option<Self> {
                Some(Self {
                    $($field: $crate::Setting::read(values, &$crate::join(path, stringify!($field)))?,)+
                })
            }
        }
    };
}

#[doc(hidden)]
pub fn join(path: &str, field: &str) -> String {
    if path.is_empty() { field.to_owned() } else { format!("{path}.{field}") }
}

/// Adds the key of a field, unless it is a section, and the keys below it.
#[doc(hidden)]
pub fn add_field<T: Setting, const N: usize>(
    path: String,
    help: &'static str,
    key: [Key; N],
    keys: &mut Vec<Key>,
) {
    let help = help.trim_start();
    let is_size = path.split(['.', '_']).any(|word| word == "bytes");
    keys.extend(key.map(|key| {
        let kind = match key.kind {
            Kind::Integer { min, max } if is_size => Kind::Size { min, max },
            kind => kind,
        };
        Key { path: path.clone(), help, kind, preset: key.preset }
    }));
    T::add_keys(&path, keys);
}

/// Implements [`Setting`] for types of single values.
macro_rules! single {
    ($($type:ty: $read:expr,)+) => {$(
        impl Setting for $type {
            fn read(values: &Values, path: &str) -> Option<Self> {
                let read: fn(&Value) -> Option<Self> = $read;
                read(values.get(path)?)
            }
        }
    )+};
}

single! {
    bool: Value::as_bool,
    u16: |value| value.as_integer()?.try_into().ok(),
    u64: |value| value.as_integer()?.try_into().ok(),
    usize: |value| value.as_integer()?.try_into().ok(),
    Duration: |value| tombolo_text::parse_duration(value.as_str()?).ok(),
    PathBuf: |value| value.as_str().map(Self::from),
}

impl Setting for String {
    fn read(values: &Values, path: &str) -> Option<Self> {
        values.get(path)?.as_str().map(Self::from)
    }

    fn read_list(values: &Values, path: &str) -> Option<Vec<Self>> {
        values.get(path)?.as_array()?.iter().map(|item| item.as_str().map(Self::from)).collect()
    }
}

impl<T: Setting> Setting for Vec<T> {
    fn add_keys(path: &str, keys: &mut Vec<Key>) {
        T::add_keys(&format!("{path}[]"), keys);
    }

    fn read(values: &Values, path: &str) -> Option<Self> {
        T::read_list(values, path)
    }
}

impl<T: Setting> Setting for Option<T> {
    fn read(values: &Values, path: &str) -> Option<Self> {
        Some(T::read(values, path))
    }
}

//! The bodies and query strings of requests.
//!
//! A request is declared once, with `request!`. Each field has a [`Kind`](kinds::Kind), which both reads it and
//! describes it in `openapi.json`. Serde is not used: one field may have two spellings, such as `wait` and `wait_ms`,
//! and an error must name the field and its range.
//!
//! `body` parses the text, `fields` and `kinds` read typed values from it, and `describe` collects their schemas. The
//! requests are grouped by subject: `messages`, `tasks`, `manage` and `admin`. `query` has most query strings.

pub(crate) mod admin;
pub(crate) mod body;
#[cfg(feature = "openapi")]
pub(crate) mod describe;
mod fields;
pub mod kinds;
pub(crate) mod manage;
pub(crate) mod messages;
pub mod query;
pub(crate) mod tasks;

use millpond_protocol::WireError;

pub use self::admin::clock::*;
pub use self::admin::declare::*;
pub use self::admin::setup::*;
pub use self::body::document::Syntax;
pub use self::body::text;
pub use self::body::unread::{Unread, UnreadItems};
pub use self::fields::{Fields, Source};
pub use self::manage::conditions::*;
pub use self::manage::edits::*;
pub use self::manage::finished::*;
pub use self::manage::jobs::*;
pub use self::messages::batches::*;
pub use self::messages::coalesce::*;
pub use self::messages::delivery::*;
pub use self::messages::groups::*;
pub use self::messages::lookup::*;
pub use self::messages::reports::*;
pub use self::messages::saved_values::*;
pub use self::tasks::counts::*;
pub use self::tasks::registration::*;
pub use self::tasks::status::*;
pub use self::tasks::worker::*;

/// A JSON object or a query string.
pub trait Request: Sized {
    /// Takes the fields of this type, and leaves any others.
    fn read(fields: &mut Fields) -> Result<Self, WireError>;

    /// Reads all the fields, and refuses unknown ones.
    fn read_all(mut fields: Fields) -> Result<Self, WireError> {
        let request = Self::read(&mut fields)?;
        fields.finish().map(|()| request)
    }
}

/// Declares requests. A field is written `name: Type = Kind;`.
///
/// `where {...}` after a kind, or after a structure's name, adds keywords to its schema. They state limits that the
/// broker checks later, and examples.
macro_rules! request {
    ($($(#[doc = $about:literal])* pub struct $name:ident $(where $keywords:tt)? {
        $($(#[doc = $doc:literal])* $field:ident: $type:ty = $kind:expr $(, where $extra:tt)?;)*
    })*) => {$(
        $(#[doc = $about])*
        pub struct $name {
            $($(#[doc = $doc])* pub $field: $type,)*
        }

        impl $crate::json::request::Request for $name {
            fn read(fields: &mut $crate::json::request::Fields) -> Result<Self, millpond_protocol::WireError> {
                Ok(Self {
                    $($field: $crate::json::request::kinds::Kind::read(&$kind, fields, stringify!($field))?,)*
                })
            }
        }

        #[cfg(feature = "openapi")]
        impl $crate::json::request::describe::Described for $name {
            const NAME: &str = stringify!($name);
            const ABOUT: &str = concat!($($about),*);

            fn describe(object: &mut $crate::json::request::describe::Object<'_>) {
                $(
                    object.field::<$type, _>(stringify!($field), concat!($($doc),*), &$kind);
                    $(object.extend(stringify!($field), serde_json::json!($extra));)?
                )*
                $(object.keywords = serde_json::json!($keywords);)?
            }
        }
    )*};
}
use request;

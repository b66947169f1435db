//! Golden bytes of the wire protocol: one line per sample in the text files under `golden/`.
//!
//! Released peers depend on these bytes, so a line may be added but never changed. The matches here are exhaustive:
//! a new frame type or variant does not compile until it has a sample.

mod groups;
mod task_status;
mod v1;
mod v2;
mod worker;

use std::fmt::{Debug, Write};

use serde::{Serialize, de::DeserializeOwned};

use crate::wire::frame::{self, Frame, FrameType, HEADER_BYTES};

/// Lists one named sample of every variant of an enum. A missing variant is a compile error, unless it is listed as
/// having its sample elsewhere.
macro_rules! every {
    ($enum:ident: $($variant:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?),* $(,)? $(; elsewhere: $($other:ident)*)?) => {{
        let _exhaustive = |value: &$enum| match value {
            $($enum::$variant { .. } => {})*
            $($($enum::$other { .. } => {})*)?
        };
        [$((
            concat!(stringify!($enum), "::", stringify!($variant)),
            $enum::$variant $({ $($named)* })? $(( $($unnamed)* ))?,
        )),*]
    }};
}
use every;

/// The lines of a golden file, as this build encodes them.
#[derive(Default)]
struct Listing(String);

impl Listing {
    fn bytes(&mut self, name: &str, bytes: &[u8]) {
        write!(self.0, "{name} ").unwrap();
        for byte in bytes {
            write!(self.0, "{byte:02x}").unwrap();
        }
        self.0.push('\n');
    }

    /// Adds a whole frame, and checks that it decodes to the same value.
    fn frame<T>(&mut self, name: &str, kind: FrameType, value: &T)
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug,
    {
        let bytes = frame::encode(kind, value).unwrap();
        let body = bytes.slice(HEADER_BYTES..);
        assert_eq!(Frame { kind, body }.decode::<T>().as_ref(), Ok(value));
        self.bytes(name, &bytes);
    }

    /// Adds values that occur inside frames.
    fn values<T: Serialize>(&mut self, samples: &[(&str, T)]) {
        for (name, value) in samples {
            self.bytes(name, &postcard::to_vec(value).unwrap());
        }
    }

    #[track_caller]
    fn assert_matches(&self, golden: &str) {
        for (found, expected) in self.0.lines().zip(golden.lines()) {
            assert_eq!(found, expected, "the wire format has changed");
        }
        assert!(self.0 == golden, "this build encodes:\n{}", self.0);
    }
}

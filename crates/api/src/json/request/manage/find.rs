//! The parameter that extends the released query string of a search.

use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    pub struct FindById {
        /// The UUID that a publish returns and a consumer sees. It is looked up without a scan.
        id: Option<String> = Text, where {"format": "uuid"};
    }
}

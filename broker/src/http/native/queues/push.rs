//! Shows and replaces the secrets with which a subscription's pushes are signed.

use millpond_api::json::PushSecrets;
use millpond_protocol::call::{RetirePushSecret, RotatePushSecret, ShowPushSecrets};

use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};

pub(crate) async fn secrets(request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let show = ShowPushSecrets { topic, subscription };
    ok(&PushSecrets::from(&*request.run(show).await?))
}

pub(crate) async fn rotate(request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let rotate = RotatePushSecret { topic, subscription };
    ok(&PushSecrets::from(&*request.run(rotate).await?))
}

pub(crate) async fn retire(request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let retire = RetirePushSecret { topic, subscription };
    ok(&PushSecrets::from(&*request.run(retire).await?))
}

//! Reads a consumer's two streams: deliveries and notices on one, settlement responses on the other.

use millpond_protocol::frame::{FrameError, FrameType};

use super::session::Session;
use crate::transport::io::{Deliveries, FrameReader, StreamEnd};

/// Passes deliveries and notices to the session until the stream ends.
pub async fn read_deliveries(session: &Session, reader: &mut FrameReader) -> StreamEnd {
    loop {
        if let Err(end) = read_next(session, reader).await {
            return end;
        }
    }
}

async fn read_next(session: &Session, reader: &mut FrameReader) -> Result<(), StreamEnd> {
    // A large message can take longer to arrive than its lease lasts, so a partial frame also causes renewals.
    session.set_arriving(false);
    reader.wait_for_data().await?;
    session.set_arriving(true);
    match reader.next_deliveries().await? {
        Deliveries::Delivered(all) => session.delivered(all),
        Deliveries::Other(frame) => {
            let frame = frame.expect(FrameType::ConsumerNotice)?;
            let (notice, history) = frame.decode_with_trailer()?;
            session.notice(notice, history)
        }
    }
}

/// Passes settlement responses to the session until the broker confirms that it is closed.
pub async fn read_responses(session: &Session, reader: &mut FrameReader) -> Result<(), StreamEnd> {
    loop {
        let frame = reader.next().await?;
        match frame.kind {
            FrameType::Settled => {
                session.settled(&frame.decode()?).map_err(StreamEnd::Malformed)?
            }
            FrameType::SessionClosed => return Ok(()),
            found => return Err(FrameError::Unexpected { found }.into()),
        }
    }
}

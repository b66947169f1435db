//! Reads a consumer's two streams: deliveries and notices on one, settlement responses on the other.

use millpond_protocol::frame::{FrameError, FrameType};

use super::session::Session;
use crate::transport::io::{Deliveries, FrameReader, StreamEnd};

/// Passes deliveries and notices to the session until the stream ends.
pub async fn read_deliveries(session: &Session, reader: &mut FrameReader) -> StreamEnd {
    loop {
        // A large message can take longer to arrive than its lease lasts, so a partial frame also causes renewals.
        session.set_arriving(false);
        if let Err(end) = reader.wait_for_data().await {
            return end;
        }
        session.set_arriving(true);
        let frame = match reader.next_deliveries().await {
            Ok(Deliveries::Delivered(all)) => {
                session.delivered(all);
                continue;
            }
            Ok(Deliveries::Other(frame)) => frame,
            Err(end) => return end,
        };
        let handled = match frame.kind {
            FrameType::ConsumerNotice => {
                frame.decode_with_trailer().map(|(notice, history)| session.notice(notice, history))
            }
            found => Err(FrameError::Unexpected { found }),
        };
        if let Err(error) = handled {
            return error.into();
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

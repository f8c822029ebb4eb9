//! Answers the requests of new replicas for images.

use annulus_base::types::NodeNumber;
use annulus_env::Priority;

use crate::repair::AntiEntropyService;
use crate::repair::images::message::ImageRequest;
use crate::replica::Replica;
use crate::thresholds::Threshold;
use crate::wire::{PeerMessage, topic};

impl AntiEntropyService {
    /// Answers the payload of a cold message of [`topic::IMAGE`] from the member `node`. Returns `None` if it is malformed.
    pub async fn answer_image_request(&self, node: NodeNumber, bytes: &[u8]) -> Option<PeerMessage> {
        Some(match postcard::from_bytes(bytes).ok()? {
            ImageRequest::Open { id, range } => {
                let open = move |replica: &Replica| {
                    let source = replica.images().open_export(node, id, range)?;
                    Ok(postcard::to_vec(&source).unwrap_or_default())
                };
                // It takes locks that clients need.
                self.run_in_background(topic::IMAGE, Priority::Normal, open).await
            }
            ImageRequest::Piece { id, index, bytes } => {
                let bytes = (bytes as usize).min(Threshold::FrameBytes.production());
                let read = move |replica: &Replica| replica.images().read_piece(node, id, index, bytes);
                self.run_in_background(topic::IMAGE, Priority::Low, read).await
            }
        })
    }
}

//! The requests for images: cold messages of [`topic::IMAGE`](crate::wire::topic::IMAGE), in postcard.

use serde::{Deserialize, Serialize};

use crate::replica::MovingRange;

/// A new replica's request to a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ImageRequest {
    /// Begins an export of the first partitions of `range`. The response is an optional [`ImageSource`](crate::replica::ImageSource).
    Open { id: u64, range: MovingRange },
    /// The response is the piece itself, which is empty after the last. It must not be requested again.
    Piece { id: u64, index: u32, bytes: u32 },
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, PartitionId};

    use super::ImageRequest;
    use crate::replica::{ImageSource, MovingRange, SourcePartition};

    #[test]
    fn messages_have_a_fixed_format() {
        let open = ImageRequest::Open { id: 1, range: MovingRange { first: PartitionId(2), epochs: vec![Epoch(3)] } };
        assert_eq!(postcard::to_vec(&open).unwrap(), [0, 1, 2, 1, 3]);
        assert_eq!(postcard::to_vec(&ImageRequest::Piece { id: 1, index: 2, bytes: 3 }).unwrap(), [1, 1, 2, 3]);
        let partitions = vec![SourcePartition { fence: 2, floor: 3, newest: 4 }];
        let source = ImageSource { partitions, clock: 5, flush_times: vec![6] };
        assert_eq!(postcard::to_vec(&Some(source)).unwrap(), [1, 1, 2, 3, 4, 5, 1, 6]);
    }
}

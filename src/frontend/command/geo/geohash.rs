//! Geohash encoding of coordinates as scores: 26 bits of latitude and 26 of longitude, interleaved, so that nearby
//! points usually have nearby scores.
//!
//! Invariant: every arithmetic step matches Redis, because scores, distances and coordinates are compared digit by
//! digit.
//!
//! Source: Redis 7.0.15 `geohash.c`, `geohash_helper.c`.

/// Bits of each coordinate in a score.
pub(super) const STEPS: u32 = 26;
/// The mean radius of the earth in metres.
pub(super) const EARTH_RADIUS: f64 = 6_372_797.560_856;

/// A range of one coordinate.
pub(super) type Extent = (f64, f64);

const LONGITUDES: Extent = (-180.0, 180.0);
/// The latitudes that the Mercator projection covers.
const LATITUDES: Extent = (-85.051_128_78, 85.051_128_78);

/// A point on earth, in degrees.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct GeoPoint {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// A cell of the grid that has 2^`steps` rows and columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GeoCell {
    pub(super) row: u32,
    pub(super) column: u32,
    pub(super) steps: u32,
}

impl GeoPoint {
    /// Whether the coordinates are within the supported ranges.
    pub(super) fn is_on_map(self) -> bool {
        let is_within = |value: f64, (least, most): Extent| value >= least && value <= most;
        is_within(self.longitude, LONGITUDES) && is_within(self.latitude, LATITUDES)
    }

    /// Returns the cell that contains the point.
    pub(super) fn cell(self, steps: u32) -> GeoCell {
        cell_in(self, steps, (LONGITUDES, LATITUDES))
    }

    /// Returns the sorted set score of the point.
    pub(super) fn score(self) -> f64 {
        self.cell(STEPS).first_score() as f64
    }

    /// Returns the point that a score encodes: the centre of its cell.
    pub(super) fn from_score(score: f64) -> GeoPoint {
        // Convert as the CPU does for Redis; an invalid score yields an arbitrary point.
        let bits = match score {
            ..9_223_372_036_854_775_808.0 => score as i64 as u64,
            ..18_446_744_073_709_551_616.0 => score as u64,
            _ => 0,
        };
        let cell = GeoCell { row: even_bits(bits), column: even_bits(bits >> 1), steps: STEPS };
        let middle = |(least, most): Extent, (lowest, highest): Extent| ((least + most) / 2.0).min(highest).max(lowest);
        GeoPoint { longitude: middle(cell.longitudes(), LONGITUDES), latitude: middle(cell.latitudes(), LATITUDES) }
    }

    /// Returns the great-circle distance to another point, in metres.
    pub(super) fn distance(self, other: GeoPoint) -> f64 {
        let (latitude, other_latitude) = (self.latitude.to_radians_as_c(), other.latitude.to_radians_as_c());
        let (longitude, other_longitude) = (self.longitude.to_radians_as_c(), other.longitude.to_radians_as_c());
        let u = ((other_latitude - latitude) / 2.0).sin();
        let v = ((other_longitude - longitude) / 2.0).sin();
        2.0 * EARTH_RADIUS * (u * u + latitude.cos() * other_latitude.cos() * v * v).sqrt().asin()
    }

    /// Returns the standard 11-character geohash.
    pub(super) fn geohash(self) -> [u8; 11] {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        // Standard geohashes use latitudes up to the poles.
        let bits = cell_in(self, STEPS, (LONGITUDES, (-90.0, 90.0))).bits();
        // 52 bits fill ten characters; Redis always appends a zero.
        std::array::from_fn(|index| match index {
            10 => b'0',
            index => LETTERS[(bits >> (52 - (index + 1) * 5) & 31) as usize],
        })
    }
}

fn cell_in(point: GeoPoint, steps: u32, (longitudes, latitudes): (Extent, Extent)) -> GeoCell {
    let share = |value: f64, (least, most): Extent| ((value - least) / (most - least) * (1u64 << steps) as f64) as u32;
    GeoCell { row: share(point.latitude, latitudes), column: share(point.longitude, longitudes), steps }
}

impl GeoCell {
    /// Returns the row and column bits, interleaved.
    fn bits(self) -> u64 {
        interleave_zeros(self.row) | interleave_zeros(self.column) << 1
    }

    /// Returns the lowest score in the cell.
    pub(super) fn first_score(self) -> u64 {
        self.bits() << (2 * (STEPS - self.steps))
    }

    /// Returns the lowest score after the cell.
    pub(super) fn end_score(self) -> u64 {
        (self.bits() + 1) << (2 * (STEPS - self.steps))
    }

    /// Returns the cell `rows` to the north and `columns` to the east, wrapping around.
    pub(super) fn neighbour(self, rows: i32, columns: i32) -> GeoCell {
        let moved =
            |from: u32, by: i32| if by == 0 { from } else { from.wrapping_add_signed(by) & ((1 << self.steps) - 1) };
        GeoCell { row: moved(self.row, rows), column: moved(self.column, columns), steps: self.steps }
    }

    pub(super) fn longitudes(self) -> Extent {
        self.extent(self.column, LONGITUDES)
    }

    pub(super) fn latitudes(self) -> Extent {
        self.extent(self.row, LATITUDES)
    }

    fn extent(self, index: u32, (least, most): Extent) -> Extent {
        let end = |index: f64| least + index / (1u64 << self.steps) as f64 * (most - least);
        (end(f64::from(index)), end(f64::from(index.wrapping_add(1))))
    }
}

/// Inserts a zero bit above each bit.
fn interleave_zeros(bits: u32) -> u64 {
    (0..32).fold(0, |spread, bit| spread | u64::from(bits >> bit & 1) << (2 * bit))
}

/// Extracts every second bit, starting with the lowest.
fn even_bits(bits: u64) -> u32 {
    (0..32).fold(0, |found, bit| found | ((bits >> (2 * bit) & 1) as u32) << bit)
}

/// Converts between degrees and radians with the factor that Redis's C code uses. The standard library's differs in the
/// last digit.
pub(super) trait Angle {
    fn to_radians_as_c(self) -> f64;
    fn to_degrees_as_c(self) -> f64;
}

const RADIANS: f64 = std::f64::consts::PI / 180.0;

impl Angle for f64 {
    fn to_radians_as_c(self) -> f64 {
        self * RADIANS
    }

    fn to_degrees_as_c(self) -> f64 {
        self / RADIANS
    }
}

#[cfg(test)]
mod tests {
    use super::GeoPoint;

    const PALERMO: GeoPoint = GeoPoint { longitude: 13.361_389, latitude: 38.115_556 };
    const CATANIA: GeoPoint = GeoPoint { longitude: 15.087_269, latitude: 37.502_669 };

    /// The expected values come from Redis 7.0.15.
    #[test]
    fn scores_and_geohashes_match_redis() {
        assert_eq!((PALERMO.score(), CATANIA.score()), (3_479_099_956_230_698.0, 3_479_447_370_796_909.0));
        let (palermo, catania) = (GeoPoint::from_score(PALERMO.score()), GeoPoint::from_score(CATANIA.score()));
        assert_eq!(palermo, GeoPoint { longitude: 13.361_389_338_970_184, latitude: 38.115_556_395_496_3 });
        assert_eq!(format!("{:.4}", palermo.distance(catania)), "166274.1516");
        assert_eq!((&palermo.geohash(), &catania.geohash()), (b"sqc8b49rny0", b"sqdtr74hyu0"));
    }

    #[test]
    fn neighbours_wrap_around() {
        let cell = GeoPoint { longitude: 179.9, latitude: 0.1 }.cell(3);
        assert_eq!((cell.row, cell.column, cell.neighbour(0, 1).column, cell.neighbour(-5, 0).row), (4, 7, 0, 7));
        assert_eq!(cell.neighbour(0, 0), cell);
        assert_eq!(cell.end_score() - cell.first_score(), 1 << 46);
    }
}

//! The area of a geo search, and the geohash cells that have to be scanned to cover it.
//!
//! Source: Redis 7.0.15 `geohash_helper.c` (`geohashCalculateAreasByShapeWGS84`), `geo.c` (`membersOfAllNeighbors`).

use std::ops::Range;

use smallvec::SmallVec;

use crate::command::geo::geohash::{Angle, EARTH_RADIUS, Extent, GeoCell, GeoPoint, STEPS};

/// Half of the equator in metres.
const MERCATOR_MAX: f64 = 20_037_726.37;

/// A search area around a centre.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SearchShape {
    /// A circle with this radius in metres.
    Circle(f64),
    /// A box with this width and height in metres.
    Box(f64, f64),
}

impl SearchShape {
    /// Returns the distance of a point from the centre, if the point is inside the shape.
    pub(super) fn distance(self, centre: GeoPoint, point: GeoPoint) -> Option<f64> {
        let is_inside = |distance: f64| match self {
            SearchShape::Circle(radius) => distance <= radius,
            SearchShape::Box(width, height) => {
                let across = point.distance(GeoPoint { longitude: centre.longitude, ..point });
                let along = point.distance(GeoPoint { latitude: centre.latitude, ..point });
                across <= width / 2.0 && along <= height / 2.0
            }
        };
        Some(centre.distance(point)).filter(|distance| is_inside(*distance))
    }

    /// Returns half its width and half its height.
    fn half_extents(self) -> (f64, f64) {
        match self {
            SearchShape::Circle(radius) => (radius, radius),
            SearchShape::Box(width, height) => (width / 2.0, height / 2.0),
        }
    }

    /// Returns its bounding box as longitude and latitude ranges.
    fn bounds(self, centre: GeoPoint) -> (Extent, Extent) {
        let (width, height) = self.half_extents();
        let latitudes = (height / EARTH_RADIUS).to_degrees_as_c();
        // The edge nearer to the pole spans more degrees of longitude.
        let edge = if centre.latitude < 0.0 { centre.latitude - latitudes } else { centre.latitude + latitudes };
        let longitudes = (width / EARTH_RADIUS / edge.to_radians_as_c().cos()).to_degrees_as_c();
        let around = |value: f64, by: f64| (value - by, value + by);
        (around(centre.longitude, longitudes), around(centre.latitude, latitudes))
    }

    /// Returns the geohash precision at which the centre cell and its neighbours usually cover the shape.
    fn steps(self, latitude: f64) -> u32 {
        let (width, height) = self.half_extents();
        let mut radius =
            if let SearchShape::Circle(radius) = self { radius } else { (width * width + height * height).sqrt() };
        if radius == 0.0 {
            return STEPS;
        }
        let mut steps: i32 = -1;
        while radius < MERCATOR_MAX {
            radius *= 2.0;
            steps += 1;
        }
        // Cells are narrow near the poles.
        steps -= i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
        steps.clamp(1, STEPS as i32) as u32
    }

    /// Returns the score ranges that contain its points, in the order in which Redis scans them.
    pub(super) fn score_ranges(self, centre: GeoPoint) -> SmallVec<Range<u64>, 9> {
        let (longitudes, latitudes) = self.bounds(centre);
        let mut cell = centre.cell(self.steps(centre.latitude));
        let is_covered = cell.neighbour(1, 0).latitudes().1 >= latitudes.1
            && cell.neighbour(-1, 0).latitudes().0 <= latitudes.0
            && cell.neighbour(0, 1).longitudes().1 >= longitudes.1
            && cell.neighbour(0, -1).longitudes().0 <= longitudes.0;
        if !is_covered && cell.steps > 1 {
            cell = centre.cell(cell.steps - 1);
        }
        let is_needed = |(rows, columns): (i32, i32)| {
            cell.steps < 2
                || !(rows < 0 && cell.latitudes().0 < latitudes.0
                    || rows > 0 && cell.latitudes().1 > latitudes.1
                    || columns < 0 && cell.longitudes().0 < longitudes.0
                    || columns > 0 && cell.longitudes().1 > longitudes.1)
        };
        let around = [(0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1)];
        let mut found: SmallVec<GeoCell, 9> = SmallVec::new();
        for (rows, columns) in around.into_iter().filter(|way| is_needed(*way)) {
            let neighbour = cell.neighbour(rows, columns);
            // With large cells, some neighbours are the same cell.
            if found.last() != Some(&neighbour) {
                found.push(neighbour);
            }
        }
        found.iter().map(|cell| cell.first_score()..cell.end_score()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::SearchShape;
    use crate::command::geo::geohash::GeoPoint;

    #[cfg(feature = "slow-tests")]
    #[test]
    fn score_ranges_cover_all_points_in_a_shape() {
        let degrees = |count: i32, step: f64| (-count..=count).map(move |index| f64::from(index) * step);
        let points: Vec<GeoPoint> = degrees(17, 10.5)
            .flat_map(|longitude| degrees(9, 9.3).map(move |latitude| GeoPoint { longitude, latitude }))
            .collect();
        for shape in [
            SearchShape::Circle(0.0),
            SearchShape::Circle(700_000.0),
            SearchShape::Circle(3e6),
            SearchShape::Box(2e6, 8e5),
        ] {
            for centre in points.iter().filter(|centre| centre.latitude.abs() < 60.0 && centre.longitude.abs() < 130.0)
            {
                let scores = shape.score_ranges(*centre);
                for point in &points {
                    let point = GeoPoint::from_score(point.score());
                    let score = point.score() as u64;
                    let is_covered = scores.iter().any(|range| range.contains(&score));
                    assert!(is_covered || shape.distance(*centre, point).is_none(), "{shape:?} {centre:?} {point:?}");
                }
            }
        }
    }
}

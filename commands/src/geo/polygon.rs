//! The search area of Valkey's `GEOSEARCH … BYPOLYGON`. Edges are straight in longitude and latitude.

use itertools::Itertools;

use crate::geohash::{Point, Shape};

/// An upper bound on the length of one degree.
const METERS_PER_DEGREE: f64 = 112_000.0;

#[derive(Debug)]
pub(super) struct Polygon(pub(super) Vec<Point>);

impl Polygon {
    /// The spherical mean of the vertices, from which distances are measured, and a circle around it that covers the polygon.
    pub(super) fn enclosing_circle(&self) -> (Point, Shape) {
        let (x, y, z) = self.0.iter().fold((0.0, 0.0, 0.0), |(x, y, z), vertex| {
            let (longitude, latitude) = (vertex.longitude.to_radians(), vertex.latitude.to_radians());
            (x + latitude.cos() * longitude.cos(), y + latitude.cos() * longitude.sin(), z + latitude.sin())
        });
        let center = Point {
            longitude: f64::atan2(y, x).to_degrees(),
            latitude: f64::atan2(z, f64::hypot(x, y)).to_degrees(),
        };
        let degrees = self
            .0
            .iter()
            .map(|vertex| (vertex.longitude - center.longitude).hypot(vertex.latitude - center.latitude));
        (center, Shape::Circle { radius: degrees.fold(0.0, f64::max) * METERS_PER_DEGREE })
    }

    /// The even-odd rule, with a ray to the east.
    pub(super) fn contains(&self, point: Point) -> bool {
        let crosses = |(from, to): &(&Point, &Point)| {
            let fraction = (point.latitude - from.latitude) / (to.latitude - from.latitude);
            (from.latitude > point.latitude) != (to.latitude > point.latitude)
                && point.longitude < from.longitude + fraction * (to.longitude - from.longitude)
        };
        self.0.iter().circular_tuple_windows().filter(crosses).count() % 2 == 1
    }
}

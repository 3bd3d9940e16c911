//! Geohash arithmetic: maps coordinates to sorted set scores, and search areas to score ranges.
//!
//! Each coordinate is *quantized*: its range is divided into [`STEP_COUNT`] equal steps, and the coordinate
//! is replaced by the number of its step. A score interleaves the bits of the two step numbers. The points
//! whose scores share a prefix form a rectangle on the map, called a *geohash cell* (unrelated to the cells
//! of a record). A geohash cell is therefore a contiguous range of scores.

use std::ops::Range;

/// Radius of the spherical Earth model that Redis uses, in meters.
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Half the length of the equator in meters, as in Redis.
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
const LONGITUDE_MAX: f64 = 180.0;
/// The highest latitude that can be stored. As in Redis, this is the limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// Bits per coordinate in a score.
const COORDINATE_BITS: u32 = 26;
/// The number of steps into which the range of each coordinate is divided: 2 to the power of
/// [`COORDINATE_BITS`].
const STEP_COUNT: f64 = 67_108_864.0;
/// Maximum number of geohash cells, and therefore of score ranges, that a search reads.
const CELLS_MAX: usize = 16;

/// A position on Earth, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Point {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

impl Point {
    /// Returns `None` if the coordinates are out of range, which includes being too close to a pole.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Point> {
        let is_on_map = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        is_on_map.then_some(Point { longitude, latitude })
    }

    /// The point that `score` stands for: the center of the small rectangle whose points all have this score.
    pub(crate) fn from_score(score: f64) -> Point {
        let bits = truncate_to_u64(score);
        let cell_center = |bits: u64, max: f64| {
            let step_start_degrees = |number: u32| -max + f64::from(number) / STEP_COUNT * (max * 2.0);
            let number = gather_even_bits(bits);
            ((step_start_degrees(number) + step_start_degrees(number.saturating_add(1))) / 2.0)
                .clamp(-max, max)
        };
        Point { longitude: cell_center(bits >> 1, LONGITUDE_MAX), latitude: cell_center(bits, LATITUDE_MAX) }
    }

    pub(crate) fn score(self) -> f64 {
        encode_geohash(self, LATITUDE_MAX) as f64
    }

    /// Great-circle distance in meters, by the haversine formula.
    pub(crate) fn distance(self, other: Point) -> f64 {
        let (latitude1, latitude2) = (self.latitude.to_radians(), other.latitude.to_radians());
        let sin_half_longitude = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if sin_half_longitude == 0.0 {
            return EARTH_RADIUS_METERS * (latitude2 - latitude1).abs();
        }
        let sin_half_latitude = ((latitude2 - latitude1) / 2.0).sin();
        let haversine = sin_half_latitude * sin_half_latitude
            + latitude1.cos() * latitude2.cos() * sin_half_longitude * sin_half_longitude;
        2.0 * EARTH_RADIUS_METERS * haversine.sqrt().asin()
    }
}

/// Quantizes the longitude and latitude of `point`, and interleaves their bits. Latitudes are quantized over
/// the range from `-latitude_max` to `latitude_max`.
pub(crate) fn encode_geohash(point: Point, latitude_max: f64) -> u64 {
    let quantize = |degrees: f64, max: f64| truncate_to_u64((degrees + max) / (max * 2.0) * STEP_COUNT);
    spread_to_even_bits(quantize(point.latitude, latitude_max))
        | spread_to_even_bits(quantize(point.longitude, LONGITUDE_MAX)) << 1
}

/// Moves the bits of `number` to the even bit positions.
fn spread_to_even_bits(number: u64) -> u64 {
    (0..=COORDINATE_BITS).fold(0, |result, bit| result | (number >> bit & 1) << (2 * bit))
}

/// Collects the even bits of `bits`. The inverse of [`spread_to_even_bits`].
fn gather_even_bits(bits: u64) -> u32 {
    (0..32).fold(0, |number, bit| number | u32::from(bits >> (2 * bit) & 1 == 1) << bit)
}

/// Truncates `number` to an integer, as a C cast does on x86-64, so that results match Redis's. Unlike with
/// Rust's `as`, a negative number yields its two's complement. Returns 0 if the result needs more than 64
/// bits.
pub(crate) fn truncate_to_u64(number: f64) -> u64 {
    let (exponent, fraction) = (number.to_bits() >> 52, number.to_bits() & ((1 << 52) - 1));
    let mantissa = fraction | 1 << 52;
    let magnitude = match exponent & 0x7ff {
        exponent @ 1023..=1075 => mantissa >> (1075 - exponent),
        exponent @ 1076..=1086 => mantissa << (exponent - 1075),
        2047 if number < 0.0 => 1 << 63,
        _ => 0,
    };
    if number < 0.0 { magnitude.wrapping_neg() } else { magnitude }
}

/// A search area, with sizes in meters.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// The distance of `point` from `center`, or `None` if `point` is outside the shape when the shape is
    /// centered on `center`.
    pub(crate) fn distance(self, center: Point, point: Point) -> Option<f64> {
        let distance = center.distance(point);
        let is_inside = match self {
            Shape::Circle { radius } => distance <= radius,
            Shape::Rectangle { width, height } => {
                let corner = Point { longitude: center.longitude, ..point };
                corner.distance(center) <= height / 2.0 && corner.distance(point) <= width / 2.0
            }
        };
        is_inside.then_some(distance)
    }

    /// The score ranges, in ascending order, of at most [`CELLS_MAX`] geohash cells that together cover the
    /// shape.
    pub(crate) fn covering_cells(self, center: Point) -> Vec<Range<f64>> {
        let bounding_box = self.bounding_box(center);
        // Start with one cell for the whole map. Repeatedly split each cell into four and keep the quarters
        // that overlap the bounding box, until a further split would give more than `CELLS_MAX` cells. A cell
        // is represented by its score prefix. The maximum longitude or latitude has the step number
        // `STEP_COUNT`, which needs `COORDINATE_BITS + 1` bits, so the initial cell spans that many bits of
        // each coordinate.
        let (mut cells, mut lower_bits) = (vec![0], COORDINATE_BITS + 1);
        while let Some(quarter_lower_bits) = lower_bits.checked_sub(1) {
            let quarters = cells.iter().flat_map(|cell| (0..4).map(move |quarter| cell << 2 | quarter));
            let overlapping: Vec<u64> =
                quarters.filter(|cell| bounding_box.overlaps(*cell, quarter_lower_bits)).collect();
            if overlapping.len() > CELLS_MAX {
                break;
            }
            (cells, lower_bits) = (overlapping, quarter_lower_bits);
        }
        let score = |cell: u64| (cell << (2 * lower_bits)) as f64;
        cells.into_iter().map(|cell| score(cell)..score(cell + 1)).collect()
    }

    /// The score range of the geohash cell around `center` in which Redis starts its search. The cell is
    /// about as wide as the shape.
    pub(crate) fn center_cell(self, center: Point) -> Range<f64> {
        let mut size = match self {
            Shape::Circle { radius } => radius,
            Shape::Rectangle { width, height } => (width / 2.0).hypot(height / 2.0),
        };
        // Count how many times half the equator must be halved to reach the size of the shape. Each halving
        // corresponds to one bit of each coordinate in the cell's score prefix.
        let mut halvings = 0;
        while size < HALF_EQUATOR_METERS && halvings <= COORDINATE_BITS {
            (size, halvings) = (size * 2.0, halvings + 1);
        }
        let latitude = center.latitude.abs();
        // Like Redis, enlarge the cell by removing one bit of each coordinate from its prefix. Near the
        // poles, where cells are narrower, remove two or three bits.
        let extra_bits = 1 + u32::from(latitude > 66.0) + u32::from(latitude > 80.0);
        let lower_bits =
            2 * (COORDINATE_BITS - halvings.saturating_sub(extra_bits).clamp(1, COORDINATE_BITS));
        let cell = truncate_to_u64(center.score()) >> lower_bits;
        (cell << lower_bits) as f64..((cell + 1) << lower_bits) as f64
    }

    /// The bounding box of the shape.
    fn bounding_box(self, center: Point) -> BoundingBox {
        let (half_width, half_height) = match self {
            Shape::Circle { radius } => (radius, radius),
            Shape::Rectangle { width, height } => (width / 2.0, height / 2.0),
        };
        // Add a margin for rounding errors.
        let with_margin = |degrees: f64| degrees * 1.000_001 + 0.000_001;
        let latitude_delta = with_margin((half_height / EARTH_RADIUS_METERS).to_degrees());
        // Degrees of longitude get shorter toward the poles, so compute the box's width in degrees at the
        // edge that is nearest to a pole.
        let cos_latitude_min = (center.latitude.abs() + latitude_delta).min(LATITUDE_MAX).to_radians().cos();
        let sin_half_delta = (half_width / EARTH_RADIUS_METERS / 2.0).min(std::f64::consts::FRAC_PI_2).sin()
            / cos_latitude_min;
        let longitude_delta = with_margin(2.0 * sin_half_delta.min(1.0).asin().to_degrees());
        let step_range = |center: f64, delta: f64, max: f64| {
            let quantize =
                |degrees: f64| truncate_to_u64((degrees.clamp(-max, max) + max) / (max * 2.0) * STEP_COUNT);
            (center + delta >= -max && center - delta <= max)
                .then(|| (quantize(center - delta), quantize(center + delta)))
        };
        BoundingBox {
            latitudes: step_range(center.latitude, latitude_delta, LATITUDE_MAX),
            // Longitude wraps around at the antimeridian.
            longitudes: [-360.0, 0.0, 360.0].map(|wrap_degrees| {
                step_range(center.longitude + wrap_degrees, longitude_delta, LONGITUDE_MAX)
            }),
        }
    }
}

/// A bounding box, as inclusive ranges of quantized latitude and longitude.
#[derive(Clone, Copy, Debug)]
struct BoundingBox {
    /// The range of latitudes, or `None` if it is off the map.
    latitudes: Option<(u64, u64)>,
    /// Three copies of the range of longitudes, shifted by -360°, 0° and 360°. Together they cover even a box
    /// that crosses the antimeridian. A copy that is entirely off the map is `None`.
    longitudes: [Option<(u64, u64)>; 3],
}

impl BoundingBox {
    /// Whether the box overlaps the geohash cell `cell`, which is given as a score prefix: a score without
    /// the `lower_bits` lowest bits of each coordinate.
    fn overlaps(&self, cell: u64, lower_bits: u32) -> bool {
        let is_in_range = |bits: u64, step_range: Option<(u64, u64)>| {
            let number = u64::from(gather_even_bits(bits));
            step_range
                .is_some_and(|(first, last)| (first >> lower_bits..=last >> lower_bits).contains(&number))
        };
        is_in_range(cell, self.latitudes)
            && self.longitudes.iter().any(|longitudes| is_in_range(cell >> 1, *longitudes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn points() -> impl Strategy<Value = Point> {
        let coordinates_up_to =
            |max: f64| prop_oneof![-max..=max, Just(max), Just(-max), max - 0.01..=max, -max..=0.01 - max];
        (coordinates_up_to(LONGITUDE_MAX), coordinates_up_to(LATITUDE_MAX))
            .prop_map(|(longitude, latitude)| Point { longitude, latitude })
    }

    proptest! {
        #[test]
        fn truncation_is_exact(number in 0u64..1 << 53, fraction in 0.0..0.4) {
            prop_assert_eq!(truncate_to_u64(number as f64), number);
            prop_assert_eq!(truncate_to_u64((number >> 8) as f64 + fraction), number >> 8);
            prop_assert_eq!(truncate_to_u64(-1.0 - fraction), u64::MAX);
        }

        #[test]
        fn a_decoded_score_is_close_to_the_original_point(point in points()) {
            prop_assert!(Point::from_score(point.score()).distance(point) < 0.6);
        }

        /// The generated cases include searches across the antimeridian and near the poles.
        #[test]
        fn the_geohash_cells_of_a_search_cover_every_point_inside_its_shape(
            center in points(),
            point in points(),
            fraction in 0.0..1.0f64,
            size_exponent in 0.0..8.0f64,
            is_circle: bool,
        ) {
            // This point lies between `center` and `point`. Raising `fraction` to the ninth power usually
            // puts it close to `center`, so that it can fall inside even a small shape.
            let toward = |from: f64, to: f64| from + (to - from) * fraction.powi(9);
            let near = Point {
                longitude: toward(center.longitude, point.longitude),
                latitude: toward(center.latitude, point.latitude),
            };
            let mirrored = Point { longitude: -near.longitude, ..near };
            let size = 10f64.powf(size_exponent);
            let shape =
                if is_circle { Shape::Circle { radius: size } } else { Shape::Rectangle { width: size, height: size } };
            let cells = shape.covering_cells(center);
            prop_assert!(cells.len() <= CELLS_MAX && cells.is_sorted_by(|one, next| one.end <= next.start));
            for point in [point, near, mirrored, center] {
                let score = point.score();
                let is_inside = shape.distance(center, Point::from_score(score)).is_some();
                prop_assert!(!is_inside || cells.iter().any(|cell| cell.contains(&score)), "{cells:?} {score}");
            }
        }
    }

    #[test]
    fn a_small_search_reads_a_small_score_range() {
        let center = Point { longitude: 13.4, latitude: 52.5 };
        let cells = Shape::Circle { radius: 1000.0 }.covering_cells(center);
        let fraction_read: f64 =
            cells.iter().map(|cell| cell.end - cell.start).sum::<f64>() / (STEP_COUNT * STEP_COUNT);
        assert!(fraction_read < 1e-7, "{fraction_read}");
    }
}

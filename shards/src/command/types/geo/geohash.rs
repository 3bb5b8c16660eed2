//! Positions on the earth, their 52-bit geohashes, and the cells that cover a search area.
//!
//! The constants are those of Redis, so that scores and distances are the same.

use std::ops::Range;

const MAX_LONGITUDE: f64 = 180.0;
/// The maximum latitude in degrees: the limit of the Web Mercator projection.
const MAX_LATITUDE: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
/// Number of bits of each coordinate in a geohash score.
const MAX_STEP: u32 = 26;

/// A position in degrees.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// A cell of a grid with `2^step` columns and rows.
#[derive(Clone, Copy, PartialEq)]
struct Cell {
    column: u32,
    row: u32,
    step: u32,
}

impl Cell {
    fn of(point: Point, max_latitude: f64, step: u32) -> Self {
        let index =
            |degrees: f64, max: f64| ((degrees + max) / (2.0 * max) * f64::from(1 << step)) as u32;
        Self {
            column: index(point.longitude, MAX_LONGITUDE),
            row: index(point.latitude, max_latitude),
            step,
        }
    }

    /// The cell's geohash: the bits of its column and row, interleaved.
    fn hash(self) -> u64 {
        let spread =
            |index: u32| (0..32).fold(0, |all, bit| all | u64::from(index >> bit & 1) << (2 * bit));
        spread(self.column) << 1 | spread(self.row)
    }

    /// The south-west corner of the geohash cell that lies `east` cells to the east and `north`
    /// cells to the north of this one.
    fn corner(self, east: f64, north: f64) -> Point {
        let degrees = |index: f64, max: f64| -max + index / f64::from(1 << self.step) * (2.0 * max);
        Point {
            longitude: degrees(f64::from(self.column) + east, MAX_LONGITUDE),
            latitude: degrees(f64::from(self.row) + north, MAX_LATITUDE),
        }
    }
}

/// Extracts the bits at even positions.
fn even_bits(bits: u64) -> u32 {
    const MASKS: [u64; 5] = [
        0x3333_3333_3333_3333,
        0x0F0F_0F0F_0F0F_0F0F,
        0x00FF_00FF_00FF_00FF,
        0x0000_FFFF_0000_FFFF,
        0xFFFF_FFFF,
    ];
    let start = bits & 0x5555_5555_5555_5555;
    MASKS.iter().enumerate().fold(start, |bits, (n, mask)| (bits | bits >> (1 << n)) & mask) as u32
}

impl Point {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= MAX_LONGITUDE && self.latitude.abs() <= MAX_LATITUDE
    }

    pub(super) fn score(self) -> f64 {
        Cell::of(self, MAX_LATITUDE, MAX_STEP).hash() as f64
    }

    /// Decodes a geohash score into the center of its cell.
    pub(super) fn from_score(score: f64) -> Self {
        let hash = score as u64;
        let cell = Cell { column: even_bits(hash >> 1), row: even_bits(hash), step: MAX_STEP };
        let (low, high) = (cell.corner(0.0, 0.0), cell.corner(1.0, 1.0));
        Self {
            longitude: ((low.longitude + high.longitude) / 2.0)
                .clamp(-MAX_LONGITUDE, MAX_LONGITUDE),
            latitude: ((low.latitude + high.latitude) / 2.0).clamp(-MAX_LATITUDE, MAX_LATITUDE),
        }
    }

    /// Encodes the position as the standard 11-character geohash string of GEOHASH, which, unlike
    /// the stored score, covers latitudes up to the poles. The last character is always `0`.
    pub(super) fn geohash(self) -> [u8; 11] {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let hash = Cell::of(self, 90.0, MAX_STEP).hash() as usize;
        std::array::from_fn(|n| ALPHABET[if n < 10 { hash >> (47 - 5 * n) & 31 } else { 0 }])
    }

    /// The distance in meters, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let v = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if v == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let u = ((to - from) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS * (u * u + from.cos() * to.cos() * v * v).sqrt().min(1.0).asin()
    }
}

/// The area of a search around its center, in meters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// The distance of `point` from the center, if it lies within the shape.
    pub(super) fn distance_within(self, center: Point, point: Point) -> Option<f64> {
        match self {
            // Most candidates are ruled out without trigonometry. The margin covers rounding.
            Self::Circle { radius }
                if EARTH_RADIUS_METERS * (point.latitude - center.latitude).to_radians().abs()
                    > radius + 1.0 =>
            {
                None
            }
            Self::Circle { radius } => {
                Some(center.distance(point)).filter(|meters| *meters <= radius)
            }
            Self::Rectangle { width, height } => {
                let corner = Point { longitude: center.longitude, latitude: point.latitude };
                let is_within = corner.distance(center) <= height / 2.0
                    && corner.distance(point) <= width / 2.0;
                is_within.then(|| center.distance(point))
            }
        }
    }

    /// The ranges of geohash scores that can lie within the search area: those of the center's cell
    /// and its neighbours.
    pub(super) fn score_ranges(self, center: Point) -> Vec<Range<f64>> {
        const NEIGHBOURS: [(i32, i32); 9] =
            [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let (half_width, half_height, radius) = match self {
            Self::Circle { radius } => (radius, radius, radius),
            Self::Rectangle { width, height } => {
                (width / 2.0, height / 2.0, hypotenuse(width, height) / 2.0)
            }
        };
        let latitudes = (half_height / EARTH_RADIUS_METERS).to_degrees();
        let farthest = (center.latitude.abs() + latitudes).min(90.0).to_radians();
        let longitudes = (half_width / EARTH_RADIUS_METERS / farthest.cos()).to_degrees();
        let (west, east) = (center.longitude - longitudes, center.longitude + longitudes);
        let (south, north) = (center.latitude - latitudes, center.latitude + latitudes);
        let covers = |cell: &Cell| {
            let (low, high) = (cell.corner(-1.0, -1.0), cell.corner(2.0, 2.0));
            low.longitude <= west
                && low.latitude <= south
                && high.longitude >= east
                && high.latitude >= north
        };
        let cells = (2..=first_step(radius, center.latitude)).rev();
        let cell = cells.map(|step| Cell::of(center, MAX_LATITUDE, step)).find(covers);
        let cell = cell.unwrap_or_else(|| Cell::of(center, MAX_LATITUDE, 1));
        let (low, high) = (cell.corner(0.0, 0.0), cell.corner(1.0, 1.0));
        let mut ranges = Vec::with_capacity(NEIGHBOURS.len());
        for (right, up) in NEIGHBOURS {
            let is_outside = (up < 0 && low.latitude < south)
                || (up > 0 && high.latitude > north)
                || (right < 0 && low.longitude < west)
                || (right > 0 && high.longitude > east);
            let moved = |index: u32, by| index.wrapping_add_signed(by) % (1 << cell.step);
            let hash =
                Cell { column: moved(cell.column, right), row: moved(cell.row, up), ..cell }.hash();
            let shift = 2 * (MAX_STEP - cell.step);
            let range = (hash << shift) as f64..((hash + 1) << shift) as f64;
            if (cell.step == 1 || !is_outside) && !ranges.contains(&range) {
                ranges.push(range);
            }
        }
        ranges
    }
}

/// The finest geohash precision (bits per coordinate) that is worth trying for a search radius. It
/// depends on the latitude, since cells become narrower towards the poles.
fn first_step(radius: f64, latitude: f64) -> u32 {
    let doublings =
        (0..32).take_while(|n| radius * 2_f64.powi(*n) < HALF_EQUATOR_METERS).count() as u32;
    let polar = u32::from(latitude.abs() > 66.0) + u32::from(latitude.abs() > 80.0);
    doublings.saturating_sub(1 + polar).clamp(1, MAX_STEP)
}

/// Replaces `f64::hypot`, which alone would make the program need glibc 2.35 instead of 2.34.
pub(super) fn hypotenuse(a: f64, b: f64) -> f64 {
    (a * a + b * b).sqrt()
}

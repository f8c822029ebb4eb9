//! Parses the arguments of geo searches. Redis parses them in order with the sorted set at hand, so the set is needed
//! to produce the same errors.

use annulus_base::types::Args;
use annulus_resp::parse_double;

use crate::command::arguments::{integer, is_word};
use crate::command::error::{CommandError, Result};
use crate::command::geo::area::SearchShape;
use crate::command::geo::geohash::GeoPoint;
use crate::command::geo::index::GeoIndex;
use crate::command::geo::{parse_point, parse_unit};

/// The search command being run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GeoCommand {
    /// GEOSEARCH.
    Search = 0,
    /// GEOSEARCHSTORE.
    Store = 1,
    /// GEORADIUS.
    Radius = 2,
    /// GEORADIUS_RO.
    RadiusRo = 3,
    /// GEORADIUSBYMEMBER.
    RadiusByMember = 4,
    /// GEORADIUSBYMEMBER_RO.
    RadiusByMemberRo = 5,
}

impl GeoCommand {
    const ALL: [GeoCommand; 6] = [
        GeoCommand::Search,
        GeoCommand::Store,
        GeoCommand::Radius,
        GeoCommand::RadiusRo,
        GeoCommand::RadiusByMember,
        GeoCommand::RadiusByMemberRo,
    ];

    /// Returns the command with this discriminant.
    pub(super) fn from_number(number: i64) -> GeoCommand {
        usize::try_from(number)
            .ok()
            .and_then(|number| GeoCommand::ALL.get(number).copied())
            .unwrap_or(GeoCommand::Search)
    }

    /// Returns the argument index of the source key.
    pub(super) fn source(self) -> usize {
        if self == GeoCommand::Store { 2 } else { 1 }
    }

    /// Whether centre and shape are given as options rather than by position.
    fn is_geosearch(self) -> bool {
        matches!(self, GeoCommand::Search | GeoCommand::Store)
    }
}

/// The order of the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GeoOrder {
    /// The order in which they are found.
    Any,
    /// The nearest first.
    Nearest,
    /// The farthest first.
    Farthest,
}

/// A parsed geo search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct GeoQuery {
    pub(super) centre: GeoPoint,
    pub(super) shape: SearchShape,
    /// Metres per unit of the reported distances.
    pub(super) unit: f64,
    pub(super) order: GeoOrder,
    /// Maximum number of results; 0 means all.
    pub(super) count: usize,
    /// Whether any matches are acceptable, not only the nearest (`ANY`).
    pub(super) accepts_any: bool,
    pub(super) output: GeoOutput,
}

/// Which details of each result are returned, or where the results are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct GeoOutput {
    pub(super) distance: bool,
    pub(super) score: bool,
    pub(super) coordinates: bool,
    /// The argument index of the destination key, if the results are stored.
    pub(super) target: Option<usize>,
    /// Whether the distances are stored as scores.
    pub(super) stores_distance: bool,
}

/// The state while arguments are parsed in order.
struct QueryParser<'a> {
    args: Args<'a>,
    form: GeoCommand,
    set: Option<&'a GeoIndex<'a>>,
    centre: Option<GeoPoint>,
    is_from_member: bool,
    /// The shape, and the metres per unit.
    shape: Option<(SearchShape, f64)>,
    order: GeoOrder,
    count: usize,
    accepts_any: bool,
    output: GeoOutput,
}

impl GeoQuery {
    /// Parses `args` into a search in `set`, which is `None` if the key does not exist.
    pub(super) fn parse<'a>(args: Args<'a>, form: GeoCommand, set: Option<&'a GeoIndex<'a>>) -> Result<GeoQuery> {
        let target = (form == GeoCommand::Store).then_some(1);
        let mut parser = QueryParser {
            args,
            form,
            set,
            centre: None,
            is_from_member: false,
            shape: None,
            order: GeoOrder::Any,
            count: 0,
            accepts_any: false,
            output: GeoOutput { target, ..GeoOutput::default() },
        };
        let mut index = parser.positional()?;
        while index < args.count() {
            index += 1 + parser.option(index)?;
        }
        parser.finish()
    }
}

impl<'a> QueryParser<'a> {
    /// Parses the positional arguments and returns the index of the first option.
    fn positional(&mut self) -> Result<usize> {
        match self.form {
            GeoCommand::Search => Ok(2),
            GeoCommand::Store => Ok(3),
            GeoCommand::Radius | GeoCommand::RadiusRo => {
                self.centre = Some(parse_point(self.args, 2)?);
                self.circle(4)?;
                Ok(6)
            }
            // Without a sorted set, Redis does not validate these arguments.
            GeoCommand::RadiusByMember | GeoCommand::RadiusByMemberRo if self.set.is_none() => Ok(5),
            GeoCommand::RadiusByMember | GeoCommand::RadiusByMemberRo => {
                self.member(2)?;
                self.circle(3)?;
                Ok(5)
            }
        }
    }

    fn member(&mut self, index: usize) -> Result<()> {
        let Some(set) = self.set else { return Ok(()) };
        let found = set.score(self.args.get(index))?;
        let score = found.ok_or(CommandError::text("ERR could not decode requested zset member"))?;
        self.centre = Some(GeoPoint::from_score(score));
        Ok(())
    }

    fn circle(&mut self, index: usize) -> Result<()> {
        let radius = parse_length(self.args.get(index), "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(CommandError::text("ERR radius cannot be negative"));
        }
        let unit = parse_unit(self.args.get(index + 1))?;
        self.shape = Some((SearchShape::Circle(radius * unit), unit));
        Ok(())
    }

    fn rectangle(&mut self, index: usize) -> Result<()> {
        let width = parse_length(self.args.get(index), "ERR need numeric width")?;
        let height = parse_length(self.args.get(index + 1), "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::text("ERR height or width cannot be negative"));
        }
        let unit = parse_unit(self.args.get(index + 2))?;
        self.shape = Some((SearchShape::Box(width * unit, height * unit), unit));
        Ok(())
    }

    /// Parses the option at `index` and returns the number of values that it takes.
    fn option(&mut self, index: usize) -> Result<usize> {
        let word = self.args.get(index);
        let is = |name| is_word(word, name);
        let has = |count| index + count < self.args.count();
        let is_circle = matches!(self.shape, Some((SearchShape::Circle(_), _)));
        let is_box = matches!(self.shape, Some((SearchShape::Box(..), _)));
        let stores = matches!(self.form, GeoCommand::Radius | GeoCommand::RadiusByMember);
        match () {
            () if is("WITHDIST") => self.output.distance = true,
            () if is("WITHHASH") => self.output.score = true,
            () if is("WITHCOORD") => self.output.coordinates = true,
            () if is("ANY") => self.accepts_any = true,
            () if is("ASC") => self.order = GeoOrder::Nearest,
            () if is("DESC") => self.order = GeoOrder::Farthest,
            () if is("COUNT") && has(1) => {
                let count = usize::try_from(integer(self.args.get(index + 1))?).ok().filter(|count| *count > 0);
                self.count = count.ok_or(CommandError::text("ERR COUNT must be > 0"))?;
                return Ok(1);
            }
            () if (is("STORE") || is("STOREDIST")) && has(1) && stores => {
                self.output.target = Some(index + 1);
                self.output.stores_distance = is("STOREDIST");
                return Ok(1);
            }
            () if is("STOREDIST") && self.form == GeoCommand::Store => self.output.stores_distance = true,
            () if !self.form.is_geosearch() => return Err(CommandError::SYNTAX),
            () if is("FROMMEMBER") && has(1) && (self.centre.is_none() || self.is_from_member) => {
                self.is_from_member = true;
                self.member(index + 1)?;
                return Ok(1);
            }
            () if is("FROMLONLAT") && has(2) && !self.is_from_member => {
                self.centre = Some(parse_point(self.args, index + 1)?);
                return Ok(2);
            }
            () if is("BYRADIUS") && has(2) && !is_box => {
                self.circle(index + 1)?;
                return Ok(2);
            }
            () if is("BYBOX") && has(3) && !is_circle => {
                self.rectangle(index + 1)?;
                return Ok(3);
            }
            () => return Err(CommandError::SYNTAX),
        }
        Ok(0)
    }

    fn finish(self) -> Result<GeoQuery> {
        let GeoOutput { distance, score, coordinates: place, target, .. } = self.output;
        if target.is_some() && (distance || score || place) {
            let what = if self.form == GeoCommand::Store { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let error = format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
            return Err(CommandError::line(error));
        }
        let exactly_one =
            |of| CommandError::quoting(&format!("ERR exactly one of {of} can be specified for "), self.args.get(0), "");
        if self.form.is_geosearch() && self.centre.is_none() && !self.is_from_member {
            return Err(exactly_one("FROMMEMBER or FROMLONLAT"));
        }
        if self.form.is_geosearch() && self.shape.is_none() {
            return Err(exactly_one("BYRADIUS and BYBOX"));
        }
        if self.accepts_any && self.count == 0 {
            return Err(CommandError::text("ERR the ANY argument requires COUNT argument"));
        }
        let (shape, unit) = self.shape.unwrap_or((SearchShape::Circle(0.0), 1.0));
        let order = match self.order {
            // COUNT without ANY asks for the nearest matches.
            GeoOrder::Any if self.count > 0 && !self.accepts_any => GeoOrder::Nearest,
            order => order,
        };
        let QueryParser { centre, count, accepts_any: takes_any, output, .. } = self;
        Ok(GeoQuery { centre: centre.unwrap_or_default(), shape, unit, order, count, accepts_any: takes_any, output })
    }
}

fn parse_length(argument: &[u8], error: &'static str) -> Result<f64> {
    parse_double(argument).ok_or(CommandError::text(error))
}

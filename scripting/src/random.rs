//! `math.random` as in Redis: the `drand48` generator, which gives the same numbers on every machine.

use crate::native::{Arguments, NativeError};
use crate::number;

/// A `drand48` generator. Its state is the lower 48 bits of the `u64`.
pub(crate) struct Random(u64);

const STATE_MASK: u64 = (1 << 48) - 1;

impl Random {
    /// Creates the generator with which a script starts. `seed` is
    /// [`ScriptCall::seed`](crate::ScriptCall::seed), and all of its 64 bits are used.
    pub(crate) fn new(seed: u64) -> Self {
        // Mix the bits, so that similar seeds do not give similar numbers.
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16 & STATE_MASK)
    }

    /// Creates the generator that `math.randomseed(seed)` selects. Only the lower 32 bits of `seed` are used.
    pub(crate) fn from_script_seed(seed: i64) -> Self {
        let low_bits = seed.cast_unsigned() & 0xffff_ffff;
        Self(low_bits << 16 | 0x330e)
    }

    /// The next 31-bit number.
    fn next(&mut self) -> i64 {
        self.0 = self.0.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & STATE_MASK;
        i64::try_from(self.0 >> 17).unwrap_or(0)
    }

    /// `math.random`. Without arguments, returns a fraction in [0, 1). Otherwise returns an integer between
    /// the given bounds, both inclusive. The lower bound defaults to 1.
    pub(crate) fn math_random(&mut self, args: &Arguments<'_>) -> Result<f64, NativeError> {
        const MAX: i64 = i32::MAX as i64;
        let fraction = number::from_integer(self.next() % MAX) / number::from_integer(MAX);
        let (low, high) = match args.len() {
            0 => return Ok(fraction),
            1 => (1, args.integer(1)?),
            2 => (args.integer(1)?, args.integer(2)?),
            _ => return Err(NativeError::new("wrong number of arguments")),
        };
        if low > high {
            return Err(args.bad_argument(args.len(), "interval is empty"));
        }
        let (low, high) = (number::from_integer(low), number::from_integer(high));
        Ok((fraction * (high - low + 1.0)).floor() + low)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::eval_string;

    #[test]
    fn random_numbers_lie_within_the_requested_bounds() {
        assert_eq!(
            eval_string(
                "for _ = 1, 1000 do
                   local a, b, c = math.random(), math.random(6), math.random(-2, -1)
                   assert(a >= 0 and a < 1 and b >= 1 and b <= 6 and b % 1 == 0 and (c == -2 or c == -1))
                 end
                 return 'done'"
            ),
            "done"
        );
    }

    #[test]
    fn a_seed_gives_the_same_numbers_as_in_redis() {
        let script = "math.randomseed(1234) return math.random(1e6) .. ' ' .. math.random(1e6)";
        assert_eq!(eval_string(script), "740877 214535");
    }
}

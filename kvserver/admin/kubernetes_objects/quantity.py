"""Parses Kubernetes quantities, such as `500m`, `1536Mi` and `12e6`.

An apiserver stores a quantity in its canonical form: a whole number with the largest possible
suffix. For example, `1.5Gi` becomes `1536Mi`. Amounts below a billionth are rounded up to `1n`.
https://kubernetes.io/docs/reference/kubernetes-api/common-definitions/quantity/
"""

from __future__ import annotations

import re
from decimal import ROUND_UP, Context, Decimal
from typing import Final

from kvserver.admin.kubernetes_objects.errors import ObjectError

FORM: Final = re.compile(
    r"(?P<digits>[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+))"
    r"(?:(?P<binary>[KMGTPE]i)|(?P<suffix>[numkMGTPE]?)|[eE](?P<exponent>[+-]?[0-9]{1,4}))"
)
BINARY: Final = {"": 0, "Ki": 1, "Mi": 2, "Gi": 3, "Ti": 4, "Pi": 5, "Ei": 6}
"""Maps each binary suffix to its power of 1024."""
DECIMAL: Final = {
    "n": -9, "u": -6, "m": -3, "": 0, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18
}  # fmt: skip
"""Maps each decimal suffix to its power of 10."""
BINARY_MAX: Final = Decimal(2**63 - 1)
LEAST: Final = Decimal("1e-9")
DIGITS_MAX: Final = 4000
"""The longest accepted quantity. Python converts at most 4300 digits between int and str."""
EXACT: Final = Context(prec=10_000, rounding=ROUND_UP)
_TOO_LONG: Final = f"a quantity must have at most {DIGITS_MAX} digits"


def canonical(text: str) -> str:
    """Convert a Kubernetes quantity to the form that an apiserver stores: `0.5` becomes `500m`.
    Raises ObjectError if the text isn't a valid quantity."""
    amount, binary, exponent = _parsed(text)
    amount = amount.quantize(LEAST, context=EXACT)
    if not amount:
        return "0"
    if binary and abs(amount) >= 1024 and amount == amount.to_integral_value():
        return _with_suffix(int(amount), 1024, list(BINARY))
    billionths = int(amount.scaleb(9, EXACT))
    if exponent is None:
        return _with_suffix(billionths, 1000, list(DECIMAL))
    mantissa, power = _factored(billionths, 1000, 2**31)
    power_of_ten = 3 * power - 9
    return f"{mantissa}e{power_of_ten}" if power_of_ten else str(mantissa)


def to_integer(text: str) -> int:
    """Convert a Kubernetes quantity such as `4Gi` to an integer, dropping any fraction. Raises
    ObjectError if the text isn't a valid quantity."""
    amount, _, _ = _parsed(text)
    return int(amount)


def _parsed(text: str) -> tuple[Decimal, str | None, str | None]:
    """Parse a Kubernetes quantity into (amount, binary suffix, exponent). The last two are None if
    the text doesn't have them."""
    if len(text) > DIGITS_MAX:
        raise ObjectError(_TOO_LONG)
    match = FORM.fullmatch(text)
    if match is None:
        raise ObjectError(f"{text!r} is not a valid quantity; expected a value such as 500m or 4Gi")
    digits, binary, suffix, exponent = match.groups()
    amount = Decimal(digits)
    if binary:
        amount = EXACT.multiply(amount, Decimal(1024 ** BINARY[binary]))
        amount = max(-BINARY_MAX, min(BINARY_MAX, amount))
    else:
        amount = amount.scaleb(int(exponent) if exponent else DECIMAL[suffix], EXACT)
    if amount.adjusted() >= DIGITS_MAX:
        raise ObjectError(_TOO_LONG)
    return amount, binary, exponent


def _with_suffix(number: int, base: int, suffixes: list[str]) -> str:
    mantissa, power = _factored(number, base, len(suffixes) - 1)
    return f"{mantissa}{suffixes[power]}"


def _factored(number: int, base: int, power_max: int) -> tuple[int, int]:
    """Return (mantissa, power) with `number == mantissa * base**power` and the largest power up to
    `power_max`."""
    power = 0
    while number % base == 0 and power < power_max:
        number //= base
        power += 1
    return number, power

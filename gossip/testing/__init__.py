"""The laws that every algorithm and compressor of this library obeys, as checks for your own. They need no test runner."""

from gossip.testing.algorithm_laws import check_algorithm
from gossip.testing.compressor_laws import check_compressor
from gossip.testing.laws import LawViolation, Report

__all__ = ["LawViolation", "Report", "check_algorithm", "check_compressor"]

"""Conformance tests ("laws") for your own algorithms and compressors. All built-in ones pass them. They need no test runner."""

from gossip.testing.algorithm_laws import check_algorithm
from gossip.testing.compressor_laws import check_compressor
from gossip.testing.laws import LawViolation, Report

__all__ = ["LawViolation", "Report", "check_algorithm", "check_compressor"]

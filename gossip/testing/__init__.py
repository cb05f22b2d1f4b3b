"""Conformance tests ("laws") for your own algorithms, compressors and models. They need no test runner."""

from gossip.testing._models import check_model
from gossip.testing.algorithm_laws import check_algorithm
from gossip.testing.compressor_laws import check_compressor
from gossip.testing.laws import LawViolation, Report

__all__ = ["LawViolation", "Report", "check_algorithm", "check_compressor", "check_model"]

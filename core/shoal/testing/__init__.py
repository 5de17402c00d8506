"""Fakes, fault injection and consistency checkers, for users' tests, `shoal lab` and the benchmark.

A node never imports this package. Helpers that only shoal's own tests need belong in `tests/support`.
"""

from shoal.testing.power_cut import PowerCutDisk, RecordingFiles, scratch_root
from shoal.testing.power_cut_images import Image, build_image, images
from shoal.testing.write_log import WriteLog

__all__ = [
    "Image",
    "PowerCutDisk",
    "RecordingFiles",
    "WriteLog",
    "build_image",
    "images",
    "scratch_root",
]

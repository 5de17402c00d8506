"""Reads events from JSON, CSV and TSV files, writes them as CSV and Parquet, and signs exported files.

The readers accept the files of data loggers as they are. The lossless format is in `shoal.store.transfer.export_file`.
"""

"""Moved to shoal.consensus.log_io."""

from shoal.consensus.log_io import configuration_record, write_first_configuration

__all__ = ["configuration_record", "write_first_configuration"]

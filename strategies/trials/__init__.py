"""Extra runs beside a training: the rehearsal, and training alone."""

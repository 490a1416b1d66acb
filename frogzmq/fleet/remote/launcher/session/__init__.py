"""Follows, stops and concludes the jobs of a launch, however they were started."""

"""Process groups and their collectives: plans, operations, failures, receipts."""

"""Process groups and their collective operations, including planning, failure handling and receipts."""

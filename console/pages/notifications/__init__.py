"""Notification targets."""
